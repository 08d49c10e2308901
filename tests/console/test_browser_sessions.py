"""Whose cookie counts, and for what."""

from typing import Any

import pytest

from plasmacloud.console.server.browser_sessions import with_identity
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
    assert token("GET", cookie=f"plasma-wall=WWW; {SIGNED_IN}") == "Bearer AAA"


def test_the_authorization_header_overrides_the_cookie() -> None:
    assert token("POST", authorization="Bearer BBB", cookie=SIGNED_IN) == "Bearer BBB"


@pytest.mark.parametrize(
    ("to", "goes"),
    [("/vms/web1", "/vms/web1"), ("//elsewhere", "/"), ("/\\elsewhere", "/"), ("https://x", "/"), ("/\n", "/")],
)
def test_sign_in_redirects_only_to_local_paths(to: str, goes: str) -> None:
    assert own_path(to) == goes
