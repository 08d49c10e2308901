"""`plasma iam`: users, roles and tokens."""

from datetime import UTC, datetime
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.iam_session import IamClient, at, iam_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.output import emit, table


@click.group(
    cls=LazyGroup,
    lazy={
        "serve": Lazy("plasmacloud.cli.iam.serve:serve", "Serve the HTTP API of users, roles and tokens."),
        "init": Lazy("plasmacloud.cli.iam.serve:init", "Make the first administrator."),
        "user": Lazy("plasmacloud.cli.iam.user:user", "Add, delete and disable users."),
        "group": Lazy("plasmacloud.cli.iam.group:group", "Put users into groups."),
        "project": Lazy("plasmacloud.cli.iam.group:project", "Make and delete projects."),
        "policy": Lazy("plasmacloud.cli.iam.policy:policy", "Permit and forbid more exactly than roles do."),
        "provider": Lazy("plasmacloud.cli.iam.provider:provider", "Let users log in at an OpenID provider."),
    },
    epilog=examples(
        "plasma iam init ann                     # the first administrator",
        "plasma iam serve",
        "plasma login ann",
        "plasma iam user add bob",
        "plasma iam bind bob operator default",
        "plasma iam can bob vm.start default",
    ),
)
def iam() -> None:
    """Say who may do what.

    Services decide by themselves, from a copy of what is said here: they go on while no identity server runs.
    """


def done(client: IamClient, text: str, said: Any) -> None:
    """Say that it is done."""
    if client.output != "table":
        emit(said, client.output)
    else:
        click.echo(text)


@iam.command(
    epilog=examples(
        "plasma iam bind bob operator default",
        "plasma iam bind group:ops viewer '*'     # everywhere",
    )
)
@click.argument("subject")
@click.argument("role", type=click.Choice(("viewer", "operator", "admin")))
@click.argument("project")
@iam_command
def bind(client: IamClient, subject: str, role: str, project: str) -> None:
    """Make SUBJECT, a user or group:NAME, ROLE of PROJECT.

    \b
    viewer    reads
    operator  starts, stops and migrates, too
    admin     makes and deletes, too, and gives roles

    The project * stands for everything, also for what belongs to no project, such as hosts and users.
    """
    said = client.call("PUT", at("bindings", project, subject), {"role": role})
    done(client, f"{subject} is {role} of {'everything' if project == '*' else project}", said)


@iam.command(epilog=examples("plasma iam unbind bob default"))
@click.argument("subject")
@click.argument("project")
@iam_command
def unbind(client: IamClient, subject: str, project: str) -> None:
    """Take SUBJECT's role of PROJECT."""
    client.call("DELETE", at("bindings", project, subject))
    done(client, f"{subject} has no role of its own in {project}", {"subject": subject, "project": project})


@iam.command(epilog=examples("plasma iam bindings", "plasma iam bindings -o json"))
@iam_command
def bindings(client: IamClient) -> None:
    """List who has which role where."""
    said = client.call("GET", "/v1/bindings")
    if client.output != "table":
        emit(said, client.output)
    else:
        table(["PROJECT", "SUBJECT", "ROLE"], [[each["project"], each["subject"], each["role"]] for each in said])


@iam.command(
    epilog=examples("plasma iam can bob vm.delete default/web1", "plasma iam can bob host.drain '*' && echo yes")
)
@click.argument("user")
@click.argument("action")
@click.argument("resource")
@iam_command
def can(client: IamClient, user: str, action: str, resource: str) -> int:
    """Say whether USER may do ACTION to RESOURCE, and why.

    RESOURCE is a project, PROJECT/NAME, or * for what belongs to no project; a word that is no project is a NAME in the
    project default. The exit code is 1 if he may not.
    """
    from urllib.parse import urlencode

    project, _, name = resource.partition("/")
    query = urlencode({"user": user, "action": action.replace(":", "."), "project": project, "name": name})
    said = client.call("GET", f"/v1/decision?{query}")
    done(client, f"{'yes' if said['allowed'] else 'no'}: {said['why']}", said)
    return ExitCode.OK if said["allowed"] else ExitCode.FAILED


@iam.command(epilog=examples("plasma iam log", "plasma iam log --limit 1000 -o json"))
@click.option("--limit", type=click.IntRange(1, 1000), default=20, show_default=True, help="The most to show.")
@iam_command
def log(client: IamClient, limit: int) -> None:
    """Say who has changed what, the newest first."""
    said = client.call("GET", f"/v1/log?limit={limit}")
    if client.output != "table":
        emit(said, client.output)
        return
    moments = [datetime.fromtimestamp(each["at_s"], UTC).strftime("%Y-%m-%d %H:%M:%SZ") for each in said]
    table(["WHEN", "WHO", "WHAT"], [[at, each["by"], each["what"]] for at, each in zip(moments, said, strict=True)])
