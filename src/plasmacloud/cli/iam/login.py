"""`plasma login`, `plasma logout` and `plasma whoami`."""

import asyncio
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.errors import Incomplete, say
from plasmacloud.cli.common.iam_session import CA_OPTION, SERVER_OPTION, IamClient, iam_command, split_servers
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, PORT, option
from plasmacloud.cli.common.output import format_time
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.cli.common.settings import Settings, duration_option
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.iam.client.discovery import refresh_servers
from plasmacloud.iam.client.errors import Refused
from plasmacloud.iam.client.provider_login import log_in_by_browser, log_in_by_device
from plasmacloud.iam.client.session import (
    Credentials,
    ask,
    ask_as_user,
    forget_credentials,
    keep_tokens,
    read_credentials,
    write_credentials,
)
from plasmacloud.identity.api_paths import at
from plasmacloud.identity.projects import PROJECT_PATTERN, check_project

_PROVIDER_S: Final = 20.0
"""The minimum timeout for requests that make the identity server call an OpenID provider, possibly several times."""
_END_ALL: Final = "to revoke any copies, log in again once a server answers, then run `plasma logout --everywhere`"


@click.command(
    epilog=examples(
        "plasma login ann",
        "plasma login ann --server https://iam1:7370,https://iam2:7370 --ca ca.crt",
        "plasma login --cert ann.crt --key ann.key --server https://iam1:7370 --ca ca.crt",
        "plasma login --provider corp",
        "plasma login --provider corp --device       # on a machine without a browser",
    )
)
@click.argument("name", required=False)
@SERVER_OPTION
@CA_OPTION
@option("--cert", type=FILE, help="Log in as the holder of this certificate (PEM).")
@option("--key", type=FILE, help="The key of --cert.")
@option("--api", metavar="URL,…", help="API servers, if not those that the cluster announces, as behind NAT.")
@option("--project", metavar="NAME", help="The default project.  [default: your only project, if you have one]")
@option("--password-file", type=FILE, metavar="FILE", help="File with the password; - for standard input.")
@option("--code", metavar="CODE", help="The code of your second factor; asked for in a terminal if needed.")
@option("--provider", metavar="NAME", help="Log in through an OpenID provider (plasma iam provider).")
@option("--device", is_flag=True, help="With --provider: use a browser on another machine.")
@option("--callback-port", type=PORT, help="With --provider: local port for the browser redirect.")
@duration_option("--within", "wait", default="5m", help="With --provider: login timeout.")
@click.pass_obj
def login(
    settings: Settings,
    *,
    name: str | None,
    server: str,
    ca: Path | None,
    cert: Path | None,
    key: Path | None,
    password_file: Path | None,
    code: str | None,
    provider: str | None,
    device: bool,
    callback_port: int | None,
    wait: float,
    api: str | None,
    project: str | None,
) -> None:
    """Log in to the identity service.

    The login is stored on this machine and lasts 30 days, or the lifetime configured for the OpenID provider. It
    learns the addresses of the cluster's API servers, through which the VM, image, network, host, task and status
    commands then work.
    """
    if [name, provider, cert].count(None) != 2:
        raise click.UsageError("give exactly one of NAME, --provider and --cert")
    if (cert is None) != (key is None):
        raise click.UsageError("--cert and --key must be given together")
    if provider is None and (device or callback_port):
        raise click.UsageError("--device and --callback-port require --provider")
    servers, ca = split_servers(server), ca or (settings.tls.authority if settings.tls else None)
    pinned = tuple(parse_url(url, what="--api").text for url in split_servers(api or settings.api))
    project = check_project(chosen) if (chosen := project or settings.project) not in ("", "*") else chosen
    authority = str(ca.absolute()) if ca else ""

    async def post(path: str, body: object, *, timeout_s: float = settings.timeout_s, twice: bool = False) -> Any:
        return await ask(servers, authority, "POST", path, body, timeout_s=timeout_s, twice=twice, cert=cert, key=key)

    async def post_about_provider(what: str, body: object) -> Any:
        path, timeout_s = at("providers", provider or "", what), max(settings.timeout_s, _PROVIDER_S)
        return await post(path, body, timeout_s=timeout_s, twice=not what.endswith("token"))  # codes are single-use

    if name is not None:
        hint = "pass --password-file FILE, or run in a terminal"
        password = ask_password(password_file, f"password of {name}", f"no password given for {name}", hint=hint)
        request = {"grant_type": "password", "username": name, "password": password}
        said = _with_code(lambda more: asyncio.run(post("/v1/token", request | more, twice=not more)), code)
    elif cert is not None:
        said = asyncio.run(post("/v1/token", {"grant_type": "certificate"}, twice=True))
    elif device:
        said = asyncio.run(log_in_by_device(post_about_provider, wait, say))
    else:
        said = asyncio.run(log_in_by_browser(post_about_provider, callback_port or 0, wait, say))
    own = keep_tokens(servers, authority, said)
    click.echo(f"logged in as {own.user}")
    write_credentials(msgspec.structs.replace(own, api_servers=pinned, api_pinned=bool(pinned), project=project))
    own = asyncio.run(_learn_cluster(settings.timeout_s))
    if own.api_servers:
        say(f"API servers: {', '.join(own.api_servers)}")
    if own.project:
        say(f"default project: {own.project}")


async def _learn_cluster(timeout_s: float) -> Credentials:
    """Add the cluster's servers and the user's only project to the stored login, as far as the server tells them."""
    try:
        own = await refresh_servers(timeout_s)
        roles = list((await ask_as_user("GET", "/v1/whoami", timeout_s=timeout_s))["roles"])
    except PlasmaError as error:
        say(f"cannot learn the API servers: {error}; log in again, or pass --api")
        return read_credentials()
    if not own.project and len(roles) == 1 and re.fullmatch(PROJECT_PATTERN, roles[0]):
        own = msgspec.structs.replace(own, project=roles[0])
        write_credentials(own)
    return own


def _with_code(log_in: Callable[[dict[str, str]], Any], code: str | None) -> Any:
    """Log in with a password, and ask for the code of a second factor if the server requires one."""
    try:
        return log_in({"code": code} if code else {})
    except Refused as refused:
        if refused.kind != "code-required":
            raise
        if not sys.stdin.isatty():
            refused.hint = "pass --code CODE, or run in a terminal; programs should use an API token"
            raise
    return log_in({"code": click.prompt("code from your authenticator app, or a recovery code", err=True)})


@click.command(epilog=examples("plasma logout", "plasma logout --everywhere"))
@option("--everywhere", is_flag=True, help="End all your sessions, including those on other machines.")
@click.pass_obj
def logout(settings: Settings, everywhere: bool) -> None:
    """Log out on this machine.

    The stored login is deleted immediately. If no identity server is reachable, the command reports which tokens remain
    valid and until when.
    """
    if everywhere:
        IamClient(settings.output, settings.timeout_s).call("POST", "/v1/logout-everywhere")
        forget_credentials()
        click.echo("you are logged out everywhere")
        return
    try:
        own = read_credentials()
    finally:
        forget_credentials()  # even if the file is unreadable
    try:
        asyncio.run(_end_login(own, settings.timeout_s))
    except (PlasmaError, TimeoutError) as problem:
        why = str(problem) or f"no identity server answers within {settings.timeout_s:g} s"
        raise Incomplete(what_stays_good(own, why, time.time()), hint=_END_ALL) from None
    click.echo(f"{own.user} is logged out")


async def _end_login(own: Credentials, timeout_s: float) -> None:
    each_s = timeout_s / max(len(own.identity_servers), 1)  # so that a hung server leaves time for the next
    async with asyncio.timeout(timeout_s):
        request = {"refresh_token": own.refresh_token}
        await ask(own.identity_servers, own.ca, "POST", "/v1/logout", request, timeout_s=each_s, twice=True)


def what_stays_good(own: Credentials, why: str, now_s: float) -> str:
    """Describe which tokens remain valid after a logout that reached no identity server."""
    login = f"until {format_time(own.ends_s)}" if own.ends_s else "for 30 days at most"
    token = f"until {format_time(own.expires_s)}, or" if own.expires_s > now_s else "only"
    return (
        f"{own.user} is logged out on this machine, but the session was not revoked: {why}. "
        f"Any copy of the credentials can still obtain new tokens {login}; "
        f"the last access token is valid {token} while no identity server runs, for 24 hours at most"
    )


@click.command(epilog=examples("plasma whoami", "plasma whoami -o json"))
@iam_command
def whoami(iam: IamClient) -> None:
    """Show the logged-in user and their roles."""
    said = iam.call("GET", "/v1/whoami")
    roles = [f"  {role} of {'everything' if project == '*' else project}" for project, role in said["roles"].items()]
    iam.report("\n".join([said["name"], *roles]), said)
