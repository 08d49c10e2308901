"""The console's client for the identity service, whose tokens the browser keeps as cookies."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

import msgspec

from plasmacloud.base.problems import (
    OUTCOME_UNKNOWN,
    STORE,
    TYPE_PREFIX,
    UNAUTHENTICATED,
    Problem,
    ProblemKind,
    ProblemOutcome,
)
from plasmacloud.common.http_api.circuit_breaker import CircuitBreaker
from plasmacloud.common.http_api.http_client import Answer, Url, fetch
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.console.server.browser_sessions import Tokens

_WITHIN_S: Final = 20.0
"""Long enough for an identity server that has to call an OpenID provider several times."""


class IdentityService:
    """A client that uses any one of the identity ``servers``. ``tls`` is an `ssl.SSLContext` that trusts them.

    All methods raise `Problem` if no server answers, and all but `forward` also if the request is refused.
    """

    def __init__(self, servers: Sequence[Url], tls: Any = None) -> None:
        self._breaker = CircuitBreaker(servers, tls)
        self._tls = tls

    async def log_in(self, name: str, password: str, code: str = "") -> Tokens:
        """Exchange a name, a password and the code of a second factor for tokens."""
        request = {"grant_type": "password", "username": name, "password": password}
        return await self._tokens("/v1/token", request | ({"code": code} if code else {}))

    async def log_in_by_link(self, secret: str) -> Tokens:
        """Exchange the fragment of a sign-in link for tokens."""
        return await self._tokens("/v1/token", {"grant_type": "sign_in_link", "link": secret})

    async def authorize(self, provider: str, request: dict[str, str]) -> dict[str, Any]:
        """Return the page of an OpenID provider at which the user logs in."""
        return dict(await self.call("POST", f"/v1/providers/{quote(provider, safe='')}/authorization", request))

    async def log_in_by_provider(self, provider: str, request: dict[str, str]) -> Tokens:
        """Exchange an OpenID provider's authorization code for tokens."""
        return await self._tokens(f"/v1/providers/{quote(provider, safe='')}/token", request)

    async def refresh(self, token: str) -> Tokens:
        """Exchange a refresh token for new tokens."""
        return await self._tokens("/v1/token", {"grant_type": "refresh_token", "refresh_token": token})

    async def log_out(self, token: str) -> None:
        """Revoke a refresh token."""
        await self.call("POST", "/v1/logout", {"refresh_token": token})

    async def call(self, method: str, path: str, request: object = None, authorization: str = "") -> Any:
        """Send a JSON request, and return the decoded response."""
        body = b"" if request is None else msgspec.json.encode(request)
        answer = await self.forward(method, path, body, authorization)
        said = answer.json() if answer.body else None
        if answer.status >= 400:
            raise _problem(answer.status, said if isinstance(said, dict) else {})
        return said

    async def forward(self, method: str, path: str, body: bytes, authorization: str) -> Answer:
        """Try each server until one can reach the store. A change that was sent but not answered is not retried."""
        problem = "none is configured"
        headers = {"authorization": authorization} if authorization else {}
        for server in await self._breaker.in_order():
            url = server.below(path)
            try:
                answer = await fetch(
                    method, url, body=body or None, headers=headers, timeout_s=_WITHIN_S, tls=self._tls
                )
            except HttpFailed as failed:
                problem = str(failed)
                if failed.sent and method != "GET":
                    detail, hint = f"no identity server answers: {problem}", "check whether the request took effect"
                    raise Problem(OUTCOME_UNKNOWN, detail, hint=hint, outcome=ProblemOutcome.UNKNOWN) from None
            else:
                if answer.status != HTTPStatus.SERVICE_UNAVAILABLE or OUTCOME_UNKNOWN.type.encode() in answer.body:
                    return answer
                problem = f"{url.netloc} is unavailable"
        raise Problem(STORE, f"no identity server answers: {problem}", hint="existing sessions keep working")

    async def _tokens(self, path: str, request: dict[str, str]) -> Tokens:
        return msgspec.convert(await self.call("POST", path, request), Tokens)


def _problem(status: int, document: dict[str, Any]) -> Problem:
    name = str(document.get("type", "")).removeprefix(TYPE_PREFIX)
    kind = (
        UNAUTHENTICATED if name == UNAUTHENTICATED.name else ProblemKind(name, status, document.get("title", "Error"))
    )
    outcome = ProblemOutcome.UNKNOWN if document.get("outcome") == "unknown" else ProblemOutcome.NOT_EXECUTED
    return Problem(kind, str(document.get("detail", "refused")), hint=document.get("hint"), outcome=outcome)


def own_path(to: str) -> str:
    """Return ``to`` if it is a local path that is safe to redirect to, or else "/"."""
    ours = to.startswith("/") and not to.startswith(("//", "/\\")) and to.isprintable() and to.isascii()
    return to if ours else "/"
