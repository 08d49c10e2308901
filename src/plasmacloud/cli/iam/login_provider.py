"""A login at an OpenID provider, from this machine's side: it listens for the browser, or waits for another machine's.

The way of native applications (RFC 8252): the browser comes back to a port on loopback, with a code that is worth
nothing without what only this process knows (PKCE, RFC 7636).
"""

import asyncio
import hashlib
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import click

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.printable import without_commands
from plasmacloud.cli.ha.client import Refused, Unanswered

PATH: Final = "/callback"
_REQUEST_S: Final = 5.0
_MAX_REQUEST_BYTES: Final = 65_536
_SLOWER_S: Final = 5

Ask = Callable[[str, object], Awaitable[Any]]
"""POST to a path below the provider, and get the answer."""


class NotLoggedIn(PlasmaError):
    """The provider, or its user, has said no, or nothing."""

    exit_code = ExitCode.NOT_EXECUTED


class Secrets(NamedTuple):
    """What one login is known by: nobody else can finish it, or slip another one's answer in."""

    state: str
    nonce: str
    verifier: str

    @property
    def challenge(self) -> str:
        """The verifier's digest, which may be seen (RFC 7636, 4.2)."""
        return urlsafe_b64encode(hashlib.sha256(self.verifier.encode()).digest()).rstrip(b"=").decode()


def read_answer(target: str, state: str) -> dict[str, str] | None:
    """What a browser brings, from the target of its request; None: it does not belong to this login."""
    url = urlsplit(target)
    pairs = parse_qsl(url.query, keep_blank_values=True)
    answer = dict(pairs)
    if url.path != PATH or len(answer) < len(pairs):
        return None
    return answer if secrets.compare_digest(answer.get("state", "").encode(), state.encode()) else None


def check_answer(answer: dict[str, str], page: dict[str, Any]) -> str:
    """The code. Raises `NotLoggedIn`. ``page``: where the browser was sent, and who has to have answered (RFC 9207)."""
    issuer = answer.get("iss")
    if issuer != page["issuer"] and (issuer is not None or page["issuer_in_response"]):
        raise NotLoggedIn(f"the answer is not from {page['issuer']}: nobody was logged in")
    if "code" in answer:
        return answer["code"]
    said = answer.get("error_description") or answer.get("error") or "it gave no reason"
    raise NotLoggedIn(f"the provider has not let you in: {without_commands(said)[:200]}")


async def log_in_by_browser(ask: Ask, port: int, wait_s: float) -> Any:
    """The tokens. Prints the address to open. Raises `NotLoggedIn` and what ``ask`` raises."""
    own = Secrets(*(secrets.token_urlsafe(32) for _ in Secrets._fields))
    came: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(_REQUEST_S):
                request = await reader.readuntil(b"\r\n\r\n")
                target = request.partition(b"\r\n")[0].decode("latin-1").split(" ")[1]
                answer = read_answer(target, own.state)
                writer.write(_respond(answer))
                await writer.drain()
            if answer is not None and not came.done():
                came.set_result(answer)
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError, IndexError, ValueError):
            pass  # whatever it was, it was not the browser that is waited for
        finally:
            writer.close()

    try:
        server = await asyncio.start_server(serve, "127.0.0.1", port, limit=_MAX_REQUEST_BYTES)
    except OSError as error:
        raise ConfigError(f"cannot listen on 127.0.0.1:{port}: {error.strerror}", hint="--callback-port") from None
    try:
        redirect_uri = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}{PATH}"
        request = {"state": own.state, "nonce": own.nonce, "code_challenge": own.challenge}
        page = await ask("authorization", {"redirect_uri": redirect_uri, **request})
        click.echo("open this in a browser on this machine, and log in:", err=True)
        click.echo(f"\n  {without_commands(page['url'])}\n", err=True)
        try:
            async with asyncio.timeout(wait_s):
                answer = await came
        except TimeoutError:
            hint = "--wait gives more time; --device is for machines without a browser"
            raise NotLoggedIn(f"no browser came back within {wait_s:g} s", hint=hint) from None
    finally:
        server.close()
    code = check_answer(answer, page)
    body = {"code": code, "redirect_uri": redirect_uri, "nonce": own.nonce, "code_verifier": own.verifier}
    try:
        return await ask("token", body)
    except Unanswered as lost:
        raise NotLoggedIn(f"the login has got lost: {lost}", hint="log in once more") from None


async def log_in_by_device(ask: Ask, wait_s: float) -> Any:
    """The tokens. Prints what to do on another machine (RFC 8628). Raises `NotLoggedIn` and what ``ask`` raises."""
    codes = await ask("device-authorization", None)
    click.echo("open this in a browser on any machine, and enter the code:", err=True)
    click.echo(f"\n  {without_commands(codes['verification_uri'])}", err=True)
    click.echo(f"  {without_commands(codes['user_code'])}\n", err=True)
    lasts_s, pause_s = min(wait_s, codes["expires_in"]), max(codes["interval"], 1)
    try:
        async with asyncio.timeout(lasts_s):
            while True:
                await asyncio.sleep(pause_s)
                try:
                    return await ask("device-token", {"device_code": codes["device_code"]})
                except Unanswered:
                    continue  # another server, or the same one later, can finish it
                except Refused as refused:
                    if refused.kind not in ("authorization-pending", "slow-down"):
                        raise
                    pause_s += _SLOWER_S if refused.kind == "slow-down" else 0
    except TimeoutError:
        raise NotLoggedIn(f"nobody has entered the code within {lasts_s:g} s", hint="begin again") from None


def _respond(answer: dict[str, str] | None) -> bytes:
    """For the browser, which is told nothing that came with its request."""
    status = "400 Bad Request" if answer is None else "200 OK"
    text = "This is no answer to the login under way.\n" if answer is None else "Go back to the terminal.\n"
    head = f"HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {len(text)}\r\nconnection: close\r\n\r\n"
    return (head + text).encode()
