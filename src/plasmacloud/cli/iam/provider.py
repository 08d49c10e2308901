"""`plasma iam provider`: put, delete, list."""

from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.password_input import read_password
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.identity.api_paths import at

_PUT = "plasma iam provider set corp --issuer https://login.example --client-id plasma --client-secret-file secret"


@click.group(cls=LazyGroup, epilog=examples(_PUT, "plasma login --provider corp"))
def provider() -> None:
    """Let users log in through an OpenID provider, such as Keycloak, Entra ID or Google.

    At the provider, register a client for the authorization code flow with the redirect URI http://127.0.0.1/callback
    on any port.
    """


@provider.command("set", epilog=examples(_PUT, f"{_PUT} --make-users --group 'Cloud Team=ops'"))
@click.argument("name")
@option("--issuer", required=True, metavar="URL", help="Base URL of /.well-known/openid-configuration.")
@option("--client-id", required=True, metavar="ID", help="Client ID registered at the provider.")
@option(
    "--client-secret-file",
    type=FILE,
    metavar="FILE",
    help="File with the client secret; - for standard input. If omitted, the secret is unchanged.",
)
@option("--user-claim", default="preferred_username", metavar="CLAIM", help="Claim that holds the user name.")
@option("--make-users", is_flag=True, help="Create users on their first login, without any roles.")
@option("--groups-claim", default="groups", metavar="CLAIM", help="Claim that lists the groups.")
@option(
    "--group",
    "groups",
    multiple=True,
    metavar="THEIRS=OURS",
    help="Sync membership of the local group OURS with the provider's group THEIRS at each login. Repeatable.",
)
@option("--scope", default="openid profile email", metavar="TEXT", help="OpenID scopes to request.")
@duration_option("--lifetime", default="24h", help="How long logins last.")
@option("--ca", type=FILE, help="CA certificate used to verify the provider; by default the system CAs.")
@iam_command
def put(
    client: IamClient,
    name: str,
    *,
    client_secret_file: Path | None,
    groups: tuple[str, ...],
    lifetime: float,
    ca: Path | None,
    **fields: object,
) -> None:
    """Create or update a provider. The provider must be reachable."""
    body = {
        **fields,
        "client_secret": None if client_secret_file is None else read_password(client_secret_file),
        "groups": dict(map(_pair, groups)),
        "login_s": lifetime,
        "ca": "" if ca is None else read_text_file(ca),
    }
    client.report(f"users log in with: plasma login --provider {name}", client.call("PUT", at("providers", name), body))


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
