"""`plasma iam`: users, roles and tokens."""

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import format_time
from plasmacloud.identity.api_paths import at


@click.group(
    cls=LazyGroup,
    lazy={
        "serve": Lazy("plasmacloud.cli.iam.serve:serve", "Run an identity server."),
        "init": Lazy("plasmacloud.cli.iam.serve:init", "Create the first administrator."),
        "sign-in-link": Lazy("plasmacloud.cli.iam.serve:sign_in_link", "Print a single-use link to the console."),
        "review": Lazy("plasmacloud.cli.iam.review:review", "Review who has access to a restored cluster."),
        "user": Lazy("plasmacloud.cli.iam.user:user", "Add, delete and disable users."),
        "totp": Lazy("plasmacloud.cli.iam.totp:totp", "Manage the second factor of password logins."),
        "group": Lazy("plasmacloud.cli.iam.group:group", "Manage groups of users."),
        "project": Lazy("plasmacloud.cli.iam.group:project", "Create and delete projects."),
        "policy": Lazy("plasmacloud.cli.iam.policy:policy", "Manage fine-grained access policies."),
        "provider": Lazy("plasmacloud.cli.iam.provider:provider", "Manage OpenID providers for single sign-on."),
    },
    epilog=examples(
        "plasma iam init ann                     # the first administrator",
        "plasma iam serve",
        "plasma login ann",
        "plasma iam user create bob",
        "plasma iam bind bob operator default",
        "plasma iam can bob vm.start default",
    ),
)
def iam() -> None:
    """Manage users, roles and access policies.

    Services authorise requests from their own cached copy of this data, so they keep working while no identity server
    is running.
    """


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
    """Grant ROLE on PROJECT to SUBJECT, which is a user or group:NAME.

    \b
    viewer    can read
    operator  can also start, stop and migrate
    admin     can also create and delete, and grant roles

    The project * covers all projects and the resources outside any project, such as hosts and users.
    """
    said = client.call("PUT", at("bindings", project, subject), {"role": role})
    client.report(f"{subject} is {role} of {'everything' if project == '*' else project}", said)


@iam.command(epilog=examples("plasma iam unbind bob default"))
@click.argument("subject")
@click.argument("project")
@iam_command
def unbind(client: IamClient, subject: str, project: str) -> None:
    """Revoke SUBJECT's role on PROJECT."""
    client.call("DELETE", at("bindings", project, subject))
    client.report(f"{subject} no longer has a direct role in {project}", {"subject": subject, "project": project})


@iam.command(epilog=examples("plasma iam bindings", "plasma iam bindings -o json"))
@iam_command
def bindings(client: IamClient) -> None:
    """List the role bindings."""
    client.print_list("/v1/bindings", {"PROJECT": "project", "SUBJECT": "subject", "ROLE": "role"})


@iam.command(
    epilog=examples("plasma iam can bob vm.delete default/web1", "plasma iam can bob host.drain '*' && echo yes")
)
@click.argument("user")
@click.argument("action")
@click.argument("resource")
@iam_command
def can(client: IamClient, user: str, action: str, resource: str) -> int:
    """Check whether USER may perform ACTION on RESOURCE, and explain why.

    RESOURCE is a project, PROJECT/NAME, or * for resources outside any project. A word that is not a project is read as
    a NAME in the default project. The exit code is 1 if the action is denied.
    """
    from urllib.parse import urlencode

    project, _, name = resource.partition("/")
    query = urlencode({"user": user, "action": action.replace(":", "."), "project": project, "name": name})
    said = client.call("GET", f"/v1/decision?{query}")
    client.report(f"{'yes' if said['allowed'] else 'no'}: {said['why']}", said)
    return ExitCode.OK if said["allowed"] else ExitCode.FAILED


@iam.command(epilog=examples("plasma iam log", "plasma iam log --limit 1000 -o json"))
@option("--limit", type=click.IntRange(1, 1000), default=20, help="Entries to show.")
@iam_command
def log(client: IamClient, limit: int) -> None:
    """Show the IAM change log, newest first."""
    client.print_list(
        f"/v1/log?limit={limit}", {"WHEN": lambda it: format_time(it["at_s"]), "WHO": "by", "WHAT": "what"}
    )
