"""`plasma token`: API tokens for programs, and access tokens for tools such as curl."""

import asyncio
import sys
from pathlib import Path

import click

from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.iam_session import CA_OPTION, SERVER_OPTION, IamClient, iam_command, split_servers
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import format_time
from plasmacloud.cli.common.settings import Settings, duration_option
from plasmacloud.iam.client.session import ask, good_credentials
from plasmacloud.identity.api_paths import at


@click.group(cls=LazyGroup, epilog=examples("plasma token create --user backup > token", "plasma token list"))
def token() -> None:
    """Create and revoke API tokens."""


@token.command(epilog=examples("plasma token create --user backup --description nightly > token"))
@option("--user", "whose", default="", metavar="NAME", help="Owner of the token; by default you.")
@option("--description", default="", metavar="TEXT", help="What the token is for.")
@duration_option("--lifetime", help="Time until the token expires.  [default: 90d]")
@option("--no-expiry", is_flag=True, help="Keep the token valid until it is revoked.")
@iam_command
def create(client: IamClient, whose: str, description: str, lifetime: float | None, no_expiry: bool) -> None:
    """Create an API token and print it. The token cannot be shown again.

    A program that presents the token has the permissions of its user.
    """
    if lifetime and no_expiry:
        raise click.UsageError("--lifetime and --no-expiry exclude each other")
    asked = {"lifetime_s": lifetime or 0.0} if lifetime or no_expiry else {}
    said = client.call("POST", "/v1/api-tokens", {"user": whose, "description": description, **asked})
    client.report(said["token"], said)
    if not asked and said["expires_s"] and sys.stderr.isatty():
        say(f"the token expires at {format_time(said['expires_s'])}; see --lifetime and --no-expiry")


@token.command("delete", epilog=examples("plasma token delete 0f3a9c0e52b6d1a7c4e8f012"))
@click.argument("token_id", metavar="ID")
@iam_command
def delete(client: IamClient, token_id: str) -> None:
    """Revoke an API token. All services reject it within a second."""
    client.call("DELETE", at("api-tokens", token_id))
    client.report(f"API token {token_id} revoked", {"id": token_id})


@token.command("list", epilog=examples("plasma token list"))
@iam_command
def list_tokens(client: IamClient) -> None:
    """List your API tokens; an administrator sees all."""
    client.print_list(
        "/v1/api-tokens",
        {
            "ID": "id",
            "USER": "user",
            "CREATED": lambda it: format_time(it["created_s"] or None),
            "EXPIRES": lambda it: format_time(it["expires_s"] or None),
            "DESCRIPTION": "description",
        },
    )


@token.command(epilog=examples('curl -H "Authorization: Bearer $(plasma token show)" 127.0.0.1:7380/v1/vms'))
@click.pass_obj
def show(settings: Settings) -> None:
    """Print an access token for your login, valid for a few minutes."""
    click.echo(asyncio.run(good_credentials(settings.timeout_s)).access_token)


@token.command(
    epilog=examples(
        "plasma token workload --cert n1.crt --key n1.key --ca ca.crt --server https://iam1:7370 > token",
    )
)
@SERVER_OPTION
@CA_OPTION
@option("--cert", type=FILE, required=True, help="The machine's certificate (PEM).")
@option("--key", type=FILE, required=True, help="The key of --cert.")
@click.pass_obj
def workload(settings: Settings, server: str, ca: Path | None, cert: Path, key: Path) -> None:
    """Exchange a machine's certificate for an access token, valid for ten minutes.

    The certificate's common name is the service account. Services accept the token only together with this
    certificate, so they must request client certificates.
    """
    request = {"grant_type": "client_credentials"}
    asking = ask(
        split_servers(server),
        str(ca or ""),
        "POST",
        "/v1/token",
        request,
        timeout_s=settings.timeout_s,
        twice=True,
        cert=cert,
        key=key,
    )
    click.echo(asyncio.run(asking)["access_token"])


@token.command("replace-keys", epilog=examples("plasma token replace-keys"))
@iam_command
def replace_keys(client: IamClient) -> None:
    """Replace the keys that sign access tokens.

    Use this if the keys may have been read from the store. All access tokens are rejected immediately, and `plasma`
    obtains new ones automatically. Anyone who could read the keys could also read the password hashes.
    """
    client.call("POST", at("keys", "replace"))
    client.report("the signing keys have been replaced", {"replaced": True})
