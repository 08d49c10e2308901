"""`plasma iam user`: add, delete, disable, enable, passwd, list."""

import sys
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.iam_session import IamClient, at, iam_command, read_credentials
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.user_options import new_password, read_password
from plasmacloud.cli.iam.commands import done

_FILE = click.Path(dir_okay=False, path_type=Path)
_NEW_PASSWORD = click.option(
    "--new-password-file", type=_FILE, metavar="FILE", help="The new password, in a line; - is standard input."
)


@click.group(cls=LazyGroup, epilog=examples("plasma iam user add bob", "plasma iam user add backup --machine"))
def user() -> None:
    """Add, delete and disable users."""


@user.command(epilog=examples("plasma iam user add bob", "plasma iam user add backup --machine"))
@click.argument("name")
@click.option("--machine", is_flag=True, help="A service account: it has API tokens and no password.")
@click.option("--provider", metavar="NAME", help="He logs in at this OpenID provider and has no password here.")
@_NEW_PASSWORD
@iam_command
def add(client: IamClient, name: str, machine: bool, provider: str | None, new_password_file: Path | None) -> None:
    """Make a user, who may do nothing yet."""
    body: dict[str, object] = {"provider": provider} if provider else {}
    if machine:
        body["machine"] = True
    elif not provider or new_password_file:
        body["password"] = new_password(name, new_password_file)
    done(client, f"user {name} added", client.call("POST", at("users", name), body))


@user.command(epilog=examples("plasma iam user delete bob"))
@click.argument("name")
@iam_command
def delete(client: IamClient, name: str) -> None:
    """Delete a user with his roles, logins and API tokens."""
    client.call("DELETE", at("users", name))
    done(client, f"user {name} deleted", {"name": name})


@user.command(epilog=examples("plasma iam user disable bob"))
@click.argument("name")
@iam_command
def disable(client: IamClient, name: str) -> None:
    """Refuse all that a user has, within a second and everywhere, until he is enabled."""
    client.call("POST", at("users", name, "disable"))
    done(client, f"user {name} disabled", {"name": name, "disabled": True})


@user.command(epilog=examples("plasma iam user enable bob"))
@click.argument("name")
@iam_command
def enable(client: IamClient, name: str) -> None:
    """Let a user in again."""
    client.call("POST", at("users", name, "enable"))
    done(client, f"user {name} enabled", {"name": name, "disabled": False})


@user.command(epilog=examples("plasma iam user link ann corp", "plasma iam user link ann   # no longer"))
@click.argument("name")
@click.argument("provider", default="")
@iam_command
def link(client: IamClient, name: str, provider: str) -> None:
    """Let a user log in at an OpenID provider: whoever it calls NAME the next time, and from then on nobody else."""
    client.call("PUT", at("users", name, "provider"), {"provider": provider})
    done(client, f"{name} logs in with {provider or 'no provider'}", {"name": name, "provider": provider})


@user.command(epilog=examples("plasma iam user passwd", "plasma iam user passwd bob"))
@click.argument("name", required=False)
@click.option("--old-password-file", type=_FILE, metavar="FILE", help="Your own present password, in a line.")
@_NEW_PASSWORD
@iam_command
def passwd(client: IamClient, name: str | None, old_password_file: Path | None, new_password_file: Path | None) -> None:
    """Change a password: your own, or, as an administrator, another's. All logins with it end."""
    own = read_credentials().user
    whose = name or own
    body = {}
    if whose == own:
        if old_password_file is not None:
            body["old"] = read_password(old_password_file)
        elif sys.stdin.isatty():
            body["old"] = click.prompt("present password", hide_input=True, err=True)
        else:
            raise ConfigError("your present password is missing", hint="--old-password-file FILE, or a terminal")
    body["new"] = new_password(whose, new_password_file)
    client.call("PUT", at("users", whose, "password"), body)
    done(client, f"password of {whose} changed", {"name": whose})


@user.command("list", epilog=examples("plasma iam user list", "plasma iam user list -o json"))
@iam_command
def list_users(client: IamClient) -> None:
    """List the users with their own roles."""
    said = client.call("GET", "/v1/users")
    if client.output != "table":
        emit(said, client.output)
        return
    table(
        ["USER", "STATE", "GROUPS", "ROLES"],
        [
            [
                each["name"],
                "disabled" if each["disabled"] else "machine" if each["machine"] else "active",
                ", ".join(each["groups"]) or "-",
                ", ".join(f"{role} of {project}" for project, role in each["roles"].items()) or "-",
            ]
            for each in said
        ],
    )
