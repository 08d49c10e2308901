"""`plasma iam review`: list the access of a restored cluster, and let it work again."""

import time
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, format_time, print_result, table
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.identity.directory import Directory


@click.command(epilog=examples("plasma iam review", "plasma iam review --disable ci", "plasma iam review --accept"))
@option("--disable", multiple=True, metavar="USER", help="Disable this user, with their tokens and keys.")
@option("--accept", is_flag=True, help="End all logins, and let the remaining credentials work again.")
@cluster_command
def review(settings: Settings, disable: tuple[str, ...], *, accept: bool) -> int:
    """Review who has access to a restored cluster. Until then, only root has.

    A restore undoes all revocations and password changes since its backup. List the access, repeat those changes, and
    then pass --accept. The exit code is 9 while the credentials are suspended.

    This command works directly on the store, so it needs store access but no login.
    """
    from plasmacloud.iam import access_review
    from plasmacloud.iam.changes import read_now

    async def prepare(client: "Client") -> "Directory":
        for name in disable:
            await access_review.disable_user(client, name)
        return await read_now(client)

    directory = settings.run(prepare)
    if not settings.run(access_review.is_pending):
        print_result({"suspended": False}, settings.output, "no credentials are suspended: there is nothing to review")
        return ExitCode.OK
    if accept:
        settings.run(access_review.accept)
        print_result({"suspended": False}, settings.output, "the credentials work again; all users must log in again")
        return ExitCode.OK
    _show(directory, settings.output)
    say("also check `plasma s3 user list`, `plasma iam policy list` and `plasma iam provider list`")
    say("repeat the revocations and password changes since the backup, and then run: plasma iam review --accept")
    return ExitCode.INCOMPLETE


def _show(directory: "Directory", output: str) -> None:
    """Print the enabled users, and their API tokens that have not expired."""
    from plasmacloud.identity.decisions import roles_of

    users = {name: roles_of(directory, name) for name, user in directory.users.items() if not user.disabled}
    tokens: list[dict[str, Any]] = [
        {"id": it.id, "user": it.user, "created_s": it.created_s, "description": it.description}
        for it in directory.api_tokens.values()
        if it.user in users and not 0 < it.expires_s <= time.time()
    ]
    if output != "table":
        emit({"suspended": True, "users": users, "api_tokens": tokens}, output)
        return
    roles = {name: ", ".join(f"{role} of {project}" for project, role in own.items()) for name, own in users.items()}
    table(["USER", "ROLES"], ([name, text or "-"] for name, text in roles.items()))
    click.echo()
    rows = ([it["id"], it["user"], format_time(it["created_s"] or None), it["description"]] for it in tokens)
    table(["API TOKEN", "USER", "CREATED", "DESCRIPTION"], rows)
