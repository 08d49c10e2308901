"""`plasma iam provider`: set, delete, list."""

from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, is_default, option
from plasmacloud.cli.common.password_input import read_password
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.identity.api_paths import at

_FIELDS = {"lifetime": "login_s"}
_PUT = "plasma iam provider set corp --issuer https://login.example --client-id plasma --client-secret-file secret"


@click.group(cls=LazyGroup, epilog=examples(_PUT, "plasma login --provider corp"))
def provider() -> None:
    """Let users log in through an OpenID provider, such as Keycloak, Entra ID or Google.

    At the provider, register a client for the authorization code flow with the redirect URI http://127.0.0.1/callback
    on any port.
    """


@provider.command("set", epilog=examples(_PUT, f"{_PUT} --make-users --group 'Cloud Team=ops'"))
@click.argument("name")
@option("--issuer", metavar="URL", help="Base URL of /.well-known/openid-configuration.")
@option("--client-id", metavar="ID", help="Client ID registered at the provider.")
@option(
    "--client-secret-file",
    type=FILE,
    metavar="FILE",
    help="File with the client secret; - for standard input. If omitted, the secret is unchanged.",
)
@option("--user-claim", default="preferred_username", metavar="CLAIM", help="Claim that holds the user name.")
@option("--make-users/--no-make-users", help="Create users on their first login, without any roles.")
@option("--groups-claim", default="groups", metavar="CLAIM", help="Claim that lists the groups.")
@option(
    "--group",
    "groups",
    multiple=True,
    metavar="THEIRS=OURS",
    help="Sync membership of the local group OURS with the provider's group THEIRS at each login. Repeatable.",
)
@option("--remove-group", "removed_groups", multiple=True, metavar="THEIRS", help="Stop syncing this group.")
@option("--scope", default="openid profile email", metavar="TEXT", help="OpenID scopes to request.")
@duration_option("--lifetime", default="24h", help="How long logins last.")
@option("--ca", type=FILE, help="CA certificate used to verify the provider; by default the system CAs.")
@iam_command
def set_provider(
    client: IamClient,
    name: str,
    *,
    client_secret_file: Path | None,
    groups: tuple[str, ...],
    removed_groups: tuple[str, ...],
    ca: Path | None,
    **fields: object,
) -> None:
    """Change the given settings of a provider, or create it with --issuer and --client-id. It must be reachable."""
    given = {_FIELDS.get(name, name): value for name, value in fields.items() if not is_default(name)}
    given |= {} if client_secret_file is None else {"client_secret": read_password(client_secret_file)}
    given |= {} if ca is None else {"ca": read_text_file(ca)}
    added = {"groups": dict(map(_pair, groups))}
    patch = given | {"add": added, "remove": {"groups": removed_groups}}
    new = given | added if {"issuer", "client_id"} <= given.keys() else None
    saved = client.patch_or_create(at("providers", name), patch, new)
    client.report(f"users log in with: plasma login --provider {name}", saved)


@provider.command(epilog=examples("plasma iam provider delete corp"))
@click.argument("name")
@iam_command
def delete(client: IamClient, name: str) -> None:
    """Delete a provider. Its users remain, and their sessions last until they expire."""
    client.call("DELETE", at("providers", name))
    client.report(f"provider {name} deleted", {"name": name})


@provider.command("list", epilog=examples("plasma iam provider list", "plasma iam provider list -o json"))
@iam_command
def list_providers(client: IamClient) -> None:
    """List the providers, without their secrets."""
    client.print_list(
        "/v1/providers",
        {
            "PROVIDER": "name",
            "ISSUER": "issuer",
            "CLIENT": "client_id",
            "NAME FROM": "user_claim",
            "MAKES USERS": lambda it: "yes" if it["make_users"] else "no",
            "GROUPS": lambda it: ", ".join(f"{theirs}={ours}" for theirs, ours in it["groups"].items()),
        },
    )


def _pair(text: str) -> tuple[str, str]:
    theirs, equals, ours = text.rpartition("=")
    if not (theirs and equals and ours):
        raise ConfigError(f"--group {text!r} is not of the form THEIRS=OURS")
    return theirs, ours
