"""Browser sessions: HttpOnly cookies that authorize changes only for same-origin requests.

The API's guard accepts a single credential, the ``Authorization`` header. This module builds that header from the
cookie: always for reads, and for changes only if the browser reports that the request comes from one of the console's
own pages. Authorization is therefore decided in one place, for browsers and programs alike.
"""

from collections.abc import Iterable
from typing import Any, Final

import msgspec
from litestar.datastructures import Cookie

from plasmacloud.common.http_api.websocket import is_handshake

ACCESS: Final = "plasma-access"
REFRESH: Final = "plasma-refresh"
WALL: Final = "plasma-wall"
"""The cookie of a wall display. It grants read-only access, whatever the user's role and the other cookies."""
PROVIDER_LOGIN: Final = "plasma-provider-login"
"""The cookie with the secrets of an OpenID login that is in progress."""
CALLBACK: Final = "/session/callback"
_PROVIDER_LOGIN_S: Final = 900
_READING: Final = ("GET", "HEAD")
_LOGIN_S: Final = 30 * 86_400
_ACCESS_S: Final = 86_400
"""The cookie's lifetime. The token in it expires by itself, but stays valid for longer while it cannot be renewed."""
_WALL_S: Final = 365 * 86_400


class Tokens(msgspec.Struct, frozen=True):
    """The tokens issued by an identity server."""

    access_token: str
    refresh_token: str

    def __repr__(self) -> str:
        return "Tokens()"


def cookies_of(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Parse the request's cookies into a dict.

    Other applications on the same host may set any value, so pairs are only split. Of two cookies with one name,
    browsers send the one with the longer path first (RFC 6265, 5.4), and that one is kept.
    """
    found: dict[str, str] = {}
    for name, value in headers:
        if name == b"cookie":
            for pair in value.decode("latin-1").split(";"):
                key, _, text = pair.partition("=")
                found.setdefault(key.strip(), text.strip().strip('"'))
    return found


def with_identity(scope: Any) -> Any:
    """Return the scope with an Authorization header built from its cookie, unless it already has that header."""
    headers = scope["headers"]
    named = dict(headers)
    if b"authorization" in named:
        return scope
    cookies = cookies_of(headers)
    reads = scope["method"] in _READING and not is_handshake(scope)  # A WebSocket also carries input.
    token = (cookies[WALL] if reads else None) if cookies.get(WALL) else cookies.get(ACCESS)
    if not token or not (reads or is_our_page(named)):
        return scope
    return {**scope, "headers": [*headers, (b"authorization", b"Bearer " + token.encode("latin-1"))]}


def is_our_page(headers: dict[bytes, bytes]) -> bool:
    """Return whether a request is same-origin, judged by headers that browsers set and pages cannot forge."""
    site, origin = headers.get(b"sec-fetch-site"), headers.get(b"origin")
    if site is not None and site != b"same-origin":
        return False
    return origin is not None and origin.partition(b"://")[2] == headers.get(b"host")


def login_cookies(tokens: Tokens, *, secure: bool) -> list[Cookie]:
    """Return the cookies of a new login, which ends the browser's use as a wall display."""
    return [*session_cookies(tokens, secure=secure), _cookie(WALL, "", 0, secure=secure)]


def session_cookies(tokens: Tokens, *, secure: bool) -> list[Cookie]:
    """Return the session cookies. With ``secure``, browsers send them over TLS only."""
    return [
        _cookie(ACCESS, tokens.access_token, _ACCESS_S, secure=secure),
        _cookie(REFRESH, tokens.refresh_token, _LOGIN_S, secure=secure),
    ]


def wall_cookies(token: str, *, secure: bool) -> list[Cookie]:
    """Return the cookies that make the browser a read-only wall display, in place of any session."""
    cleared = (_cookie(name, "", 0, secure=secure) for name in (ACCESS, REFRESH))
    return [*cleared, _cookie(WALL, token, _WALL_S, secure=secure)]


def provider_cookie(value: str, *, secure: bool) -> Cookie:
    """Return the cookie that the browser presents when the provider redirects it back. An empty value clears it."""
    return _cookie(PROVIDER_LOGIN, value, _PROVIDER_LOGIN_S if value else 0, secure=secure)


def no_cookies(*, secure: bool) -> list[Cookie]:
    """Return cookies that clear the session."""
    return [_cookie(name, "", 0, secure=secure) for name in (ACCESS, REFRESH, WALL)]


def _cookie(name: str, value: str, lasts_s: int, *, secure: bool) -> Cookie:
    """Build a cookie. Links from other sites arrive signed in (read-only), but never carry the refresh token."""
    refresh = name == REFRESH
    return Cookie(
        key=name,
        value=value,
        max_age=lasts_s,
        path={REFRESH: "/session", PROVIDER_LOGIN: CALLBACK}.get(name, "/"),
        secure=secure,
        httponly=True,
        samesite="strict" if refresh else "lax",
    )
