"""Protects an API against requests that a web page makes from a visitor's browser."""

import ipaddress
from typing import Any
from urllib.parse import urlsplit

from litestar.connection import ASGIConnection

from plasmacloud.base.problems import FORBIDDEN, Problem

Connection = ASGIConnection[Any, Any, Any, Any]
PROXIED = "plasma.proxied"
"""The scope key of a request from a trusted reverse proxy, which may use any host name. Set it only with IAM."""


def refuse_web_pages(connection: Connection, *, only_here: bool) -> None:
    """Raise `Problem` for a cross-origin request. ``only_here`` means that the server listens on loopback.

    With DNS rebinding, a page's own host name resolves to 127.0.0.1, which makes the request same-origin. So a server
    on loopback accepts only IP addresses and `localhost` in the Host header.
    """
    host, origin = connection.headers.get("host", ""), connection.headers.get("origin", "")
    if origin and origin.partition("://")[2] != host:
        raise Problem(FORBIDDEN, "calls from web pages of another origin are refused")
    if only_here and PROXIED not in connection.scope and not _is_address(host):
        hint = "use 127.0.0.1 or localhost in the URL"
        raise Problem(FORBIDDEN, f"this server listens on loopback only, and refuses the host {host!r}", hint=hint)


def _is_address(host: str) -> bool:
    """Return whether a Host header names an IP address or localhost."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or bool(ipaddress.ip_address(name))
    except ValueError:
        return False
