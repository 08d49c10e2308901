"""Sign-in: exchange a name and password for tokens from the identity service, which the browser keeps as cookies."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec

from plasmacloud.base.markup import Markup, el
from plasmacloud.common.http_api.circuit_breaker import CircuitBreaker
from plasmacloud.common.http_api.http_client import Answer, HttpFailed, Url, fetch
from plasmacloud.common.http_api.problems import STORE, UNAUTHENTICATED, Problem
from plasmacloud.console.server.browser_sessions import Tokens
from plasmacloud.console.web.layout import plain_document

_WITHIN_S: Final = 10.0


class IdentityService:
    """A client that uses any one of the identity ``servers``. ``tls`` is an `ssl.SSLContext` that trusts them."""

    def __init__(self, servers: Sequence[Url], tls: Any = None) -> None:
        self._breaker = CircuitBreaker(servers, tls)
        self._tls = tls

    async def log_in(self, name: str, password: str) -> Tokens:
        """Exchange a name and password for tokens. Raises `Problem` on failure."""
        return await self._tokens({"grant_type": "password", "username": name, "password": password})

    async def refresh(self, token: str) -> Tokens:
        """Exchange a refresh token for new tokens. Raises `Problem` on failure."""
        return await self._tokens({"grant_type": "refresh_token", "refresh_token": token})

    async def log_out(self, token: str) -> None:
        """Revoke a refresh token. Raises `Problem` if no server answers."""
        await self._ask("/v1/logout", {"refresh_token": token})

    async def _tokens(self, request: dict[str, str]) -> Tokens:
        answer = await self._ask("/v1/token", request)
        if answer.status >= 400:
            said = answer.json()
            raise Problem(UNAUTHENTICATED, str(said.get("detail", "refused")) if isinstance(said, dict) else "refused")
        return msgspec.json.decode(answer.body, type=Tokens)

    async def _ask(self, path: str, request: dict[str, str]) -> Answer:
        """Try each server until one can reach the store. A request that was sent but not answered is not retried."""
        problem = "none is configured"
        for server in await self._breaker.in_order():
            url = server.below(path)
            try:
                answer = await fetch("POST", url, body=msgspec.json.encode(request), timeout_s=_WITHIN_S, tls=self._tls)
            except HttpFailed as failed:
                problem = str(failed)
                if failed.sent:
                    break
            else:
                if answer.status != HTTPStatus.SERVICE_UNAVAILABLE:
                    return answer
                problem = f"{url.netloc} is unavailable"
        raise Problem(STORE, f"no identity server answers: {problem}", hint="existing sessions keep working")


def sign_in_page(to: str, refused: str = "") -> str:
    """Render the sign-in page. The script shows the form only if the session cannot be renewed.

    Without JavaScript, the form is shown immediately.
    """
    form = el(
        "form",
        el("input", type="hidden", name="to", value=to),
        _field("Name", "name", "username"),
        _field("Password", "password", "current-password"),
        el("button", "Sign in"),
        id="sign-in",
        method="post",
        action="/session",
    )
    return plain_document("Sign in", el("h1", "PlasmaCloud"), el("p", refused, id="refused", role="alert"), form)


def _field(label: str, name: str, kind: str) -> Markup:
    secret = "password" if name == "password" else "text"
    return el("label", label, el("input", name=name, type=secret, autocomplete=kind, required=True, maxlength="256"))


def own_path(to: str) -> str:
    """Return ``to`` if it is a local path that is safe to redirect to, or else "/"."""
    ours = to.startswith("/") and not to.startswith(("//", "/\\")) and to.isprintable()
    return to if ours else "/"
