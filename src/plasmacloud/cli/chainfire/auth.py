"""`plasma chainfire auth`: enable, disable, status."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.cli.chainfire.lockout import FORCE, check_enabling
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, print_result
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.common.user_options import new_password

if TYPE_CHECKING:
    from plasmacloud.client import Client

NEW_PASSWORD = option(
    "--new-password-file",
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    metavar="FILE",
    help="Read the new password from this file (- for standard input) instead of prompting.",
)


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma chainfire auth enable                       # prompts for the password of the root user",
        "plasma chainfire user add ann --user root",
        "plasma chainfire role add jobs --user root",
        "plasma chainfire role grant jobs readwrite /jobs/ --prefix --user root",
        "plasma chainfire user grant ann jobs --user root",
        "plasma --user ann kv put /jobs/1 begun",
    ),
)
def auth() -> None:
    """Enable or disable authentication.

    While it is enabled, every request needs a user, whose roles decide which keys they can read and write. These
    commands also work with etcd.
    """


@auth.command(
    epilog=examples("plasma chainfire auth enable", "plasma chainfire auth enable --new-password-file pw.txt")
)
@NEW_PASSWORD
@FORCE
@cluster_command
def enable(settings: Settings, new_password_file: Path | None, force: bool) -> None:
    """Enable authentication, so that every request needs a user.

    If the superuser root does not exist, it is created first, which needs a password. In an installed cluster, each
    machine must already have a user of its name.
    """
    from plasmacloud.client import RequestRefused

    async def switch_on(client: "Client") -> str:
        try:
            await client.auth.enable()
        except RequestRefused as refused:
            return refused.reason
        return ""

    if not force:
        settings.run(check_enabling)
    refused = settings.run(switch_on)
    if "root user does not" in refused:
        password = None if "have" in refused else new_password("root", new_password_file)
        refused = settings.run(lambda client: _make_root(client, password)) or settings.run(switch_on)
    if refused:
        raise click.ClickException(refused)
    if settings.output != "table":
        emit({"enabled": True}, settings.output)
    else:
        click.echo("authentication is enabled")
        errors.say("commands now need a user: plasma --user root …")


async def _make_root(client: "Client", password: str | None) -> str:
    """Give the root user the root role, creating the user first unless ``password`` is None."""
    from plasmacloud.client import RequestRefused

    if password is not None:
        await client.auth.user_add("root", password)
    try:
        await client.auth.role_add("root")
    except RequestRefused as refused:
        if "exists" not in refused.reason:
            raise
    await client.auth.user_grant_role("root", "root")
    return ""


@auth.command(epilog=examples("plasma chainfire auth disable --user root"))
@cluster_command
def disable(settings: Settings) -> None:
    """Disable authentication, giving every client full access. Users and roles are kept."""
    settings.run(lambda client: client.auth.disable())
    print_result({"enabled": False}, settings.output, "authentication is disabled")


@auth.command(epilog=examples("plasma chainfire auth status -o json --user root"))
@cluster_command
def status(settings: Settings) -> None:
    """Show whether authentication is enabled."""
    found = settings.run(lambda client: client.auth.status())
    text = f"authentication is {'enabled' if found.enabled else 'disabled'} (revision {found.revision})"
    print_result({"enabled": found.enabled, "revision": found.revision}, settings.output, text)
