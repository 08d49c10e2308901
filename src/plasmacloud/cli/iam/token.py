"""`plasma token`: API tokens for programs, and an access token for curl."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path

import click

from plasmacloud.cli.common.iam_session import (
    CA_OPTION,
    FILE,
    SERVER_OPTION,
    IamClient,
    ask,
    at,
    good_credentials,
    iam_command,
    split_servers,
)
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration, Settings
from plasmacloud.cli.iam.commands import done


@click.group(cls=LazyGroup, epilog=examples("plasma token create --user backup > token", "plasma token list"))
def token() -> None:
    """Make and revoke API tokens."""


@token.command(epilog=examples("plasma token create --user backup --description nightly > token"))
@click.option("--user", "whose", default="", metavar="NAME", help="Whose token it is; without it, your own.")
@click.option("--description", default="", metavar="TEXT", help="What it is for.")
@click.option("--lifetime", type=Duration(), metavar="TIME", help="After this it is refused, for example 720h.")
@iam_command
def create(client: IamClient, whose: str, description: str, lifetime: float | None) -> None:
    """Make an API token, and print it: only now.

    A program that sends it may do what its user may.
    """
    body = {"user": whose, "description": description, "lifetime_s": lifetime or 0.0}
    said = client.call("POST", "/v1/api-tokens", body)
    done(client, said["token"], said)


@token.command(epilog=examples("plasma token revoke 0f3a9c0e52b6d1a7c4e8f012"))
@click.argument("token_id", metavar="ID")
@iam_command
def revoke(client: IamClient, token_id: str) -> None:
    """Have an API token refused everywhere, within a second."""
    client.call("DELETE", at("api-tokens", token_id))
    done(client, f"API token {token_id} revoked", {"id": token_id})


@token.command("list", epilog=examples("plasma token list"))
@iam_command
def list_tokens(client: IamClient) -> None:
    """List your API tokens; an administrator sees all."""
    said = client.call("GET", "/v1/api-tokens")
    if client.output != "table":
        emit(said, client.output)
        return
    table(
        ["ID", "USER", "MADE", "EXPIRES", "DESCRIPTION"],
        [
            [each["id"], each["user"], _day(each["created_s"]), _day(each["expires_s"]), each["description"] or "-"]
            for each in said
        ],
    )


@token.command(epilog=examples('curl -H "Authorization: Bearer $(plasma token show)" 127.0.0.1:7380/v1/vms'))
@click.pass_obj
def show(settings: Settings) -> None:
    """Print an access token of your login, good for some minutes."""
    click.echo(asyncio.run(good_credentials(settings.timeout_s)).access_token)


@token.command(
    epilog=examples(
        "plasma token workload --cert n1.crt --key n1.key --ca ca.crt --server https://iam1:7370 > token",
    )
)
@SERVER_OPTION
@CA_OPTION
@click.option("--cert", type=FILE, required=True, help="The machine's certificate (PEM).")
@click.option("--key", type=FILE, required=True, help="The key of --cert.")
@click.pass_obj
def workload(settings: Settings, server: str, ca: Path | None, cert: Path, key: Path) -> None:
    """Print an access token for the machine whose certificate this is, good for ten minutes.

    The certificate's common name is its service account. Services that see the certificates of their callers take the
    token only together with this one.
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
    """Replace the keys that access tokens are signed with.

    For when somebody may have read them in the store. All access tokens are refused at once; `plasma` gets new ones by
    itself. Who could read the keys could read the hashes of passwords, too.
    """
    client.call("POST", at("keys", "replace"))
    done(client, "the keys are replaced", {"replaced": True})


def _day(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d") if seconds else "-"
