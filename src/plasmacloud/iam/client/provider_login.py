"""The client side of a login through an OpenID provider: the browser flow and the device flow.

The browser flow follows RFC 8252 for native applications. The browser is redirected to a loopback port with a code that
is useless without the verifier that only this process knows (PKCE, RFC 7636).
"""

import asyncio
import hashlib
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.printable import without_commands
from plasmacloud.iam.client.errors import NotLoggedIn, Refused, Unanswered

PATH: Final = "/callback"
_RESPONSE_S: Final = 5.0
_MAX_HEADER_BYTES: Final = 65_536
"""A browser sends the cookies of every other program on 127.0.0.1."""
_SLOWER_S: Final = 5

Ask = Callable[[str, object], Awaitable[Any]]
"""A function that POSTs to a path under the provider's API and returns the response."""
Show = Callable[[str], None]
"""A function that shows instructions to the user."""


class Secrets(NamedTuple):
    """The random values of one login, which prevent others from completing it or injecting another login's response."""

    state: str
    nonce: str
    verifier: str

    @property
    def challenge(self) -> str:
        """The PKCE code challenge: the verifier's digest, which may be public (RFC 7636, section 4.2)."""
        return urlsafe_b64encode(hashlib.sha256(self.verifier.encode()).digest()).rstrip(b"=").decode()


def read_answer(target: str, state: str) -> dict[str, str] | None:
    """Return the query parameters of a redirect, or None if the request does not belong to this login."""
    url = urlsplit(target)
    pairs = parse_qsl(url.query, keep_blank_values=True)
    answer = dict(pairs)
    if url.path != PATH or len(answer) < len(pairs):
        return None
    return answer if secrets.compare_digest(answer.get("state", "").encode(), state.encode()) else None


def check_answer(answer: dict[str, str], page: dict[str, Any]) -> str:
    """Return the authorization code from a redirect. Raises `NotLoggedIn`.

    ``page`` describes the authorization request and names the issuer that must have responded (RFC 9207).
    """
    issuer = answer.get("iss")
    if issuer != page["issuer"] and (issuer is not None or page["issuer_in_response"]):
        raise NotLoggedIn(f"login aborted: the response is not from {page['issuer']}")
    if "code" in answer:
        return answer["code"]
    said = answer.get("error_description") or answer.get("error") or "no reason given"
    raise NotLoggedIn(f"the provider denied the login: {without_commands(said)[:200]}")


async def log_in_by_browser(ask: Ask, port: int, wait_s: float, show: Show) -> Any:
    """Run the browser flow and return the tokens. Raises `NotLoggedIn`, and the errors of ``ask``."""
    from aiohttp import web

    own = Secrets(*(secrets.token_urlsafe(32) for _ in Secrets._fields))
    came: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()

    async def serve(request: web.BaseRequest) -> web.Response:
        """Answer the browser, without echoing anything from its request."""
        if (answer := read_answer(request.raw_path, own.state)) is None:
            return web.Response(status=400, text="This request is not part of the login.\n")
        if not came.done():
            came.set_result(answer)
        return web.Response(text="Go back to the terminal.\n")

    server = web.Server(serve, access_log=None, max_line_size=_MAX_HEADER_BYTES, max_field_size=_MAX_HEADER_BYTES)
    runner = web.ServerRunner(server, shutdown_timeout=_RESPONSE_S)
    await runner.setup()
    try:
        with reported_as(ConfigError, f"cannot listen on 127.0.0.1:{port}", hint="change --callback-port"):
            await web.TCPSite(runner, "127.0.0.1", port).start()
        redirect_uri = f"http://127.0.0.1:{runner.addresses[0][1]}{PATH}"
        request = {"state": own.state, "nonce": own.nonce, "code_challenge": own.challenge}
        page = await ask("authorization", {"redirect_uri": redirect_uri, **request})
        show("open this in a browser on this machine, and log in:")
        show(f"\n  {without_commands(page['url'])}\n")
        try:
            async with asyncio.timeout(wait_s):
                answer = await came
        except TimeoutError:
            hint = "allow more time with --wait, or use --device on a machine without a browser"
            raise NotLoggedIn(f"the browser login was not completed within {wait_s:g} s", hint=hint) from None
    finally:
        await runner.cleanup()
    code = check_answer(answer, page)
    body = {"code": code, "redirect_uri": redirect_uri, "nonce": own.nonce, "code_verifier": own.verifier}
    with reported_as(NotLoggedIn, "the login could not be completed", Unanswered, hint="log in again"):
        return await ask("token", body)


async def log_in_by_device(ask: Ask, wait_s: float, show: Show) -> Any:
    """Run the device flow (RFC 8628) and return the tokens. Raises `NotLoggedIn`, and the errors of ``ask``."""
    codes = await ask("device-authorization", None)
    show("open this in a browser on any machine, and enter the code:")
    show(f"\n  {without_commands(codes['verification_uri'])}")
    show(f"  {without_commands(codes['user_code'])}\n")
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
        raise NotLoggedIn(f"the code was not entered within {lasts_s:g} s", hint="log in again") from None
