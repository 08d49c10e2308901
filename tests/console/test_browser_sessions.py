"""Whose cookie counts, and for what."""

import asyncio
import inspect
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from plasmacloud.base.problems import Problem
from plasmacloud.console.server.browser_sessions import Tokens, login_cookies, wall_cookies, with_identity
from plasmacloud.console.server.session_routes import renew_session, sign_in, sign_in_by_link, sign_out, sign_wall_in
from plasmacloud.console.server.sign_in import own_path

OURS = {"host": "cloud:7360", "origin": "https://cloud:7360", "sec-fetch-site": "same-origin"}
SIGNED_IN = "plasma-access=AAA; other=1"


def token(method: str, **headers: str) -> str | None:
    """Return the Authorization header with which the request is passed on."""
    named = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
    scope: dict[str, Any] = {"type": "http", "method": method, "headers": named}
    found = dict(with_identity(scope)["headers"]).get(b"authorization")
    return found.decode() if found is not None else None


def test_a_get_request_is_authorized_by_the_cookie_alone() -> None:
    assert token("GET", cookie=SIGNED_IN) == "Bearer AAA"
    assert token("GET", cookie="other=1") is None
    assert token("GET", cookie="plasma-access=") is None


@pytest.mark.parametrize(
    ("headers", "counts"),
    [
        (OURS, True),
        ({"host": "cloud:7360", "origin": "https://cloud:7360"}, True),
        ({"host": "cloud:7360"}, False),
        ({**OURS, "origin": "https://elsewhere"}, False),
        ({**OURS, "origin": "null"}, False),
        ({**OURS, "sec-fetch-site": "same-site"}, False),
        ({**OURS, "sec-fetch-site": "cross-site"}, False),
    ],
)
def test_a_cookie_authorizes_writes_only_from_the_same_origin(headers: dict[str, str], counts: bool) -> None:
    for method in ("POST", "PUT", "DELETE"):
        assert token(method, cookie=SIGNED_IN, **headers) == ("Bearer AAA" if counts else None)


def test_a_wall_display_cookie_is_read_only() -> None:
    assert token("GET", cookie="plasma-wall=WWW") == "Bearer WWW"
    assert token("POST", cookie="plasma-wall=WWW", **OURS) is None
    assert token("GET", cookie=f"plasma-wall=WWW; {SIGNED_IN}") == "Bearer WWW"
    assert token("POST", cookie=f"plasma-wall=WWW; {SIGNED_IN}", **OURS) is None


def test_the_authorization_header_overrides_the_cookie() -> None:
    assert token("POST", authorization="Bearer BBB", cookie=SIGNED_IN) == "Bearer BBB"


@pytest.mark.parametrize(
    ("to", "goes"),
    [("/vms/web1", "/vms/web1"), ("//elsewhere", "/"), ("/\\elsewhere", "/"), ("https://x", "/"), ("/\n", "/")],
)
def test_sign_in_redirects_only_to_local_paths(to: str, goes: str) -> None:
    assert own_path(to) == goes


def test_a_websocket_needs_the_same_origin_and_more_than_a_wall_display_cookie(monkeypatch):
    monkeypatch.setattr("plasmacloud.console.server.browser_sessions.is_handshake", lambda _: True)
    assert token("GET", cookie=SIGNED_IN, **OURS) == "Bearer AAA"
    assert token("GET", cookie=SIGNED_IN, host="cloud:7360") is None
    assert token("GET", cookie="plasma-wall=WWW", **OURS) is None


def test_no_script_reads_a_session_cookie_and_no_other_site_sends_the_refresh_token():
    cookies = [*login_cookies(Tokens("access", "refresh"), secure=True), *wall_cookies("wall", secure=True)]
    assert all(cookie.httponly and cookie.secure for cookie in cookies)
    assert [cookie.samesite for cookie in cookies if cookie.value] == ["lax", "strict", "lax"]


def request_with(**headers):
    return SimpleNamespace(
        scope={"scheme": "https", "headers": [(name.encode(), it.encode()) for name, it in headers.items()]}
    )


@pytest.mark.parametrize(
    "route", [sign_in, sign_in_by_link, renew_session, sign_wall_in, sign_out], ids=lambda it: it.handler_name
)
def test_only_the_consoles_own_pages_begin_renew_or_end_a_session(route):
    arguments = dict.fromkeys(inspect.signature(route.fn).parameters) | {"request": request_with(host="cloud:7360")}
    with pytest.raises(Problem, match="cross-origin"):
        asyncio.run(route.fn(**arguments))


def test_signing_out_ends_the_session_at_the_identity_service_and_clears_every_cookie():
    identities = mock.AsyncMock()
    answer = asyncio.run(sign_out.fn(request_with(cookie="plasma-refresh=RRR", **OURS), identities))
    identities.log_out.assert_awaited_once_with("RRR")
    assert {it.key for it in answer.cookies if it.max_age == 0} == {"plasma-access", "plasma-refresh", "plasma-wall"}


def test_a_wall_link_replaces_the_browsers_session_and_a_login_replaces_the_wall():
    identities, request = mock.AsyncMock(), request_with(cookie="plasma-refresh=RRR", **OURS)
    request.body = mock.AsyncMock(return_value=b"WWW")
    answer = asyncio.run(sign_wall_in.fn(request, identities, None))
    identities.log_out.assert_awaited_once_with("RRR")
    assert {it.key: it.value for it in answer.cookies} == {
        "plasma-access": "",
        "plasma-refresh": "",
        "plasma-wall": "WWW",
    }
    assert [it.key for it in login_cookies(Tokens("a", "r"), secure=True) if it.max_age == 0] == ["plasma-wall"]
