"""What web pages may not do: call a server behind the back of whoever looks at them."""

import ipaddress
from typing import Any
from urllib.parse import urlsplit

from litestar.connection import ASGIConnection

from plasmacloud.common.http_api.problems import FORBIDDEN, Problem

Connection = ASGIConnection[Any, Any, Any, Any]


def refuse_web_pages(connection: Connection, *, only_here: bool) -> None:
    """Raises `Problem` for pages of another origin. ``only_here``: the server listens on loopback.

    A page can have its own name lead to 127.0.0.1, and is then of the same origin. So on loopback a server answers to
    addresses and to `localhost` only.
    """
    host, origin = connection.headers.get("host", ""), connection.headers.get("origin", "")
    if origin and origin.partition("://")[2] != host:
        raise Problem(FORBIDDEN, "calls from web pages of another origin are refused")
    if only_here and not _is_address(host):
        hint = "ask for 127.0.0.1 or localhost"
        raise Problem(FORBIDDEN, f"this server is on loopback, and {host!r} is not", hint=hint)


def _is_address(host: str) -> bool:
    """``host``: as in the header."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or bool(ipaddress.ip_address(name))
    except ValueError:
        return False
