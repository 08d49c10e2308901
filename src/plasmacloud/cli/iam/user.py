"""`plasma iam user`: add, delete, disable, enable, passwd, list."""

from pathlib import Path

import click

from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.cli.common.user_options import new_password
from plasmacloud.iam.client.session import read_credentials
from plasmacloud.identity.api_paths import at

_NEW_PASSWORD = option(
    "--new-password-file", type=FILE, metavar="FILE", help="File with the new password; - for standard input."
)


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma iam user create bob", "plasma iam user create backup --machine"),
)
def user() -> None:
    """Add, delete and disable users."""


@user.command("create", epilog=examples("plasma iam user create bob", "plasma iam user create backup --machine"))
@click.argument("name")
@option("--machine", is_flag=True, help="Create a service account, which has API tokens but no password.")
@option("--provider", metavar="NAME", help="Log in through this OpenID provider, without a password.")
@_NEW_PASSWORD
@iam_command
def create(client: IamClient, name: str, machine: bool, provider: str | None, new_password_file: Path | None) -> None:
    """Create a user, initially without any roles."""
    body: dict[str, object] = {"provider": provider} if provider else {}
    if machine:
        body["machine"] = True
    elif not provider or new_password_file:
        body["password"] = new_password(name, new_password_file)
    client.report(f"user {name} added", client.call("POST", at("users", name), body))


@user.command(epilog=examples("plasma iam user delete bob"))
@click.argument("name")
@iam_command
def delete(client: IamClient, name: str) -> None:
    """Delete a user and their roles, sessions and API tokens."""
    client.call("DELETE", at("users", name))
    client.report(f"user {name} deleted", {"name": name})


@user.command(epilog=examples("plasma iam user disable bob"))
@click.argument("name")
@iam_command
def disable(client: IamClient, name: str) -> None:
    """Disable a user. Within a second, all services reject their sessions and tokens."""
    client.call("POST", at("users", name, "disable"))
    client.report(f"user {name} disabled", {"name": name, "disabled": True})


@user.command(epilog=examples("plasma iam user enable bob"))
@click.argument("name")
@iam_command
def enable(client: IamClient, name: str) -> None:
    """Re-enable a disabled user."""
    client.call("POST", at("users", name, "enable"))
    client.report(f"user {name} enabled", {"name": name, "disabled": False})


@user.command(epilog=examples("plasma iam user link ann corp", "plasma iam user link ann   # unlink"))
@click.argument("name")
@click.argument("provider", default="")
@iam_command
def link(client: IamClient, name: str, provider: str) -> None:
    """Link a user to an OpenID provider. The next account that logs in there as NAME is bound to the user."""
    client.call("PUT", at("users", name, "provider"), {"provider": provider})
    client.report(f"{name} logs in with {provider or 'no provider'}", {"name": name, "provider": provider})


@user.command(epilog=examples("plasma iam user passwd", "plasma iam user passwd bob"))
@click.argument("name", required=False)
@option("--old-password-file", type=FILE, metavar="FILE", help="File with your current password.")
@_NEW_PASSWORD
@iam_command
def passwd(client: IamClient, name: str | None, old_password_file: Path | None, new_password_file: Path | None) -> None:
    """Change your password or, as an administrator, another user's. Ends all sessions that used the old one."""
    own = read_credentials().user
    whose = name or own
    body = {}
    if whose == own:
        hint = "pass --old-password-file, or use a terminal"
        body["old"] = ask_password(
            old_password_file, "current password", "your current password is required", hint=hint
        )
    body["new"] = new_password(whose, new_password_file)
    client.call("PUT", at("users", whose, "password"), body)
    client.report(f"password of {whose} changed", {"name": whose})


@user.command("list", epilog=examples("plasma iam user list", "plasma iam user list -o json"))
@iam_command
def list_users(client: IamClient) -> None:
    """List the users and their directly granted roles."""
    client.print_list(
        "/v1/users",
        {
            "USER": "name",
            "STATE": lambda it: "disabled" if it["disabled"] else "machine" if it["machine"] else "active",
            "GROUPS": lambda it: ", ".join(it["groups"]),
            "ROLES": lambda it: ", ".join(f"{role} of {project}" for project, role in it["roles"].items()),
            "TOTP": lambda it: "yes" if it.get("second_factor") else None,
        },
    )
