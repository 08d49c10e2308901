"""Requests to identity servers, and the renewal of the stored login.

When several commands run at once, one renews the tokens under a file lock and the others wait for it.
"""

import asyncio
import fcntl
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.common.http_api.circuit_breaker import CircuitBreaker
from plasmacloud.common.http_api.http_client import client_tls, fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.iam.client.credentials import (
    Credentials,
    credentials_path,
    forget_credentials,
    read_credentials,
    write_credentials,
)
from plasmacloud.iam.client.errors import NotLoggedIn, Refused, Unanswered
from plasmacloud.identity.api_paths import at

__all__ = [
    "Credentials",
    "NotLoggedIn",
    "alone",
    "ask",
    "ask_as_user",
    "at",
    "credentials_path",
    "forget_credentials",
    "good_credentials",
    "keep_tokens",
    "read_credentials",
    "write_credentials",
]

_ROUNDS: Final = 3
_PAUSE_S: Final = 0.3
_AWAY: Final = "running services are unaffected; only IAM changes and new logins need an identity server"
_REFUSED_CERTIFICATE: Final = (
    "the server may have rejected --cert; check that it has not expired and is signed by the server's --client-ca"
)
"""In TLS 1.3 a client certificate is rejected after the request was sent, often by closing the connection."""
_EARLY_S: Final = 60.0
"""How long before its expiry an access token is renewed."""

_STORE_AWAY: Final = "store-unavailable"
"""The problem type for a request that was not executed because this server cannot reach the store. Others may."""

_ANSWER_S: Final = 1.0
"""Extra time for a server that waits for the store as long as the client does to report its timeout."""


async def ask(
    servers: tuple[str, ...],
    ca: str,
    method: str,
    path: str,
    body: object = None,
    *,
    token: str = "",
    cert: Path | None = None,
    key: Path | None = None,
    timeout_s: float,
    twice: bool = False,
) -> Any:
    """Send a request and return the JSON from the first server that is reachable and can reach the store.

    A request is retried only if it was certainly not executed, or if it is idempotent (a GET, or ``twice`` is set).
    Raises `Refused` and `Unanswered`.
    """
    headers = {"authorization": f"Bearer {token}"} if token else {}
    data = None if body is None else msgspec.json.encode(body)
    urls = [parse_url(server, what="--server") for server in servers]
    tls = client_tls(ca=Path(ca) if ca else None, cert=cert, key=key) if any(url.secure for url in urls) else None
    breaker = CircuitBreaker(urls, tls)
    problem: HttpFailed | None = None
    began_s = time.monotonic()
    for turn in range(_ROUNDS):
        refused: Refused | None = None
        for server in await breaker.in_order():
            url = server.below(path)
            try:
                answer = await fetch(method, url, body=data, headers=headers, timeout_s=timeout_s + _ANSWER_S, tls=tls)
            except HttpFailed as failed:
                problem = failed
                if failed.sent and not (twice or method == "GET"):
                    raise Unanswered(str(failed), unknown=True, hint="check whether the request took effect") from None
                continue
            said = answer.json() if answer.body else None
            if answer.status < 400:
                return said
            refused = Refused(url.netloc, answer.status, said if isinstance(said, dict) else {})
            if refused.kind != _STORE_AWAY:
                raise refused
        if refused is not None:
            raise refused
        if turn == _ROUNDS - 1 or time.monotonic() - began_s > timeout_s:
            break
        await asyncio.sleep(_PAUSE_S * random.uniform(0.5, 1.5))
    assert problem is not None, "the server list is never empty"
    hint = problem.hint or (_REFUSED_CERTIFICATE if cert and problem.sent else _AWAY)
    raise Unanswered(f"no identity server answers: {problem}", unknown=False, hint=hint)


def keep_tokens(servers: tuple[str, ...], ca: str, said: Any, *, before: Credentials | None = None) -> Credentials:
    """Store the tokens from a login response and return the credentials. A renewal keeps the rest of ``before``."""
    now_s = time.time()
    credentials = Credentials(
        servers=servers,
        ca=ca,
        user=said["user"],
        access_token=said["access_token"],
        refresh_token=said["refresh_token"],
        expires_s=now_s + said["expires_in"],
        ends_s=now_s + said["refresh_expires_in"] if "refresh_expires_in" in said else 0.0,
    )
    if before is not None:
        kept = {field: getattr(before, field) for field in ("api_servers", "api_pinned", "other_servers", "project")}
        credentials = msgspec.structs.replace(credentials, **kept)
    write_credentials(credentials)
    return credentials


async def good_credentials(timeout_s: float, *, refused: str = "") -> Credentials:
    """Return credentials whose access token is not about to expire, renewing it if necessary.

    ``refused`` is a token that a server has rejected; it is renewed regardless of its expiry. If no identity server
    answers, the old token is returned, since services accept it while it cannot be renewed. Raises `NotLoggedIn` and
    `Refused`.
    """

    def is_good(found: Credentials) -> bool:
        return found.access_token != refused and found.expires_s - _EARLY_S > time.time()

    found = read_credentials()
    if is_good(found):
        return found
    with alone():
        found = read_credentials()  # another process may have renewed them
        if is_good(found):
            return found
        request = {"grant_type": "refresh_token", "refresh_token": found.refresh_token}
        try:
            said = await ask(
                found.identity_servers, found.ca, "POST", "/v1/token", request, timeout_s=timeout_s, twice=True
            )
        except Unanswered:
            return found
        if not credentials_path().exists():
            raise NotLoggedIn("logged out while the token was being renewed", hint="plasma login NAME")
        return keep_tokens(found.servers, found.ca, said, before=found)


@contextmanager
def alone() -> Iterator[None]:
    """Hold the lock that serialises changes to the stored login."""
    with open(credentials_path().with_suffix(".lock"), "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


async def ask_as_user(method: str, path: str, body: object = None, *, timeout_s: float) -> Any:
    """Send a request with the stored login and return the JSON response. Raises `PlasmaError`."""

    async def ask_with(own: Credentials) -> Any:
        return await ask(own.identity_servers, own.ca, method, path, body, token=own.access_token, timeout_s=timeout_s)

    own = await good_credentials(timeout_s)
    try:
        return await ask_with(own)
    except Refused as refused:
        if refused.kind != "unauthenticated":
            raise
    return await ask_with(await good_credentials(timeout_s, refused=own.access_token))  # keys may have been replaced
