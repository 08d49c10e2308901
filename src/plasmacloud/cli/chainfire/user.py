"""`plasma chainfire user`: add, delete, passwd, grant, revoke, list, show."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.chainfire.auth import NEW_PASSWORD
from plasmacloud.cli.chainfire.lockout import FORCE, check_removal
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import print_listing, print_result
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.common.user_options import new_password

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma chainfire user add ann --user root            # prompts for the password",
        "plasma chainfire user grant ann jobs --user root     # gives ann the role jobs",
        "plasma chainfire user list --user root",
    ),
)
def user() -> None:
    """Manage users.

    Users take effect after `plasma chainfire auth enable`. Their roles decide what they can do (`plasma chainfire
    role`).
    """


def done(settings: Settings, work: "Callable[[Client], Awaitable[Any]]", text: str, **fields: Any) -> None:
    """Run a request, then print ``text``, or ``fields`` for JSON and YAML output."""
    settings.run(work)
    print_result(fields, settings.output, text)


@user.command(
    epilog=examples(
        "plasma chainfire user add ann",
        "plasma chainfire user add ann --new-password-file ann.txt",
        "plasma chainfire user add n7 --no-password           # logs in with a certificate whose common name is n7",
    )
)
@click.argument("name")
@option("--no-password", is_flag=True, help="Allow login only with a client certificate for NAME.")
@NEW_PASSWORD
@cluster_command
def add(settings: Settings, name: str, no_password: bool, new_password_file: Path | None) -> None:
    """Create a user without roles."""
    password = None if no_password else new_password(name, new_password_file)
    done(settings, lambda client: client.auth.user_add(name, password), f"user {name} added", user=name, roles=[])


@user.command(epilog=examples("plasma chainfire user delete ann"))
@click.argument("name")
@FORCE
@cluster_command
def delete(settings: Settings, name: str, force: bool) -> None:
    """Delete a user and end their sessions."""

    async def work(client: "Client") -> None:
        if not force:
            await check_removal(client, lambda machine, _role, _keys: machine == name)
        await client.auth.user_delete(name)

    done(settings, work, f"user {name} deleted", user=name)


@user.command(epilog=examples("plasma chainfire user passwd ann"))
@click.argument("name")
@NEW_PASSWORD
@cluster_command
def passwd(settings: Settings, name: str, new_password_file: Path | None) -> None:
    """Change a user's password. Their clients must log in again."""
    password = new_password(name, new_password_file)
    text = f"password of {name} changed"
    done(settings, lambda client: client.auth.user_change_password(name, password), text, user=name)


@user.command(epilog=examples("plasma chainfire user grant ann jobs", "plasma chainfire user grant ann root"))
@click.argument("name")
@click.argument("role")
@cluster_command
def grant(settings: Settings, name: str, role: str) -> None:
    """Grant ROLE to a user. The role root permits everything."""
    text = f"{name} has the role {role}"
    done(settings, lambda client: client.auth.user_grant_role(name, role), text, user=name, role=role)


@user.command(epilog=examples("plasma chainfire user revoke ann jobs"))
@click.argument("name")
@click.argument("role")
@FORCE
@cluster_command
def revoke(settings: Settings, name: str, role: str, force: bool) -> None:
    """Revoke a role from a user. Takes effect with their next request and ends their watches."""
    text = f"{name} no longer has the role {role}"

    async def work(client: "Client") -> None:
        if not force:
            await check_removal(client, lambda machine, held, _keys: (machine, held) == (name, role))
        await client.auth.user_revoke_role(name, role)

    done(settings, work, text, user=name, role=role)


@user.command("list", epilog=examples("plasma chainfire user list", "plasma chainfire user list -o json"))
@cluster_command
def list_users(settings: Settings) -> None:
    """List the users and their roles."""

    async def ask(client: "Client") -> list[dict[str, Any]]:
        return [{"user": name, "roles": await client.auth.user_get(name)} for name in await client.auth.user_list()]

    users = settings.run(ask)
    print_listing(users, settings.output, {"USER": lambda it: it["user"], "ROLES": lambda it: ", ".join(it["roles"])})


@user.command(epilog=examples("plasma chainfire user show ann --user ann"))
@click.argument("name")
@cluster_command
def show(settings: Settings, name: str) -> None:
    """Show a user's roles. Every user may view their own."""
    roles = settings.run(lambda client: client.auth.user_get(name))
    print_result({"user": name, "roles": list(roles)}, settings.output, f"{name}: {', '.join(roles) or 'no roles'}")
