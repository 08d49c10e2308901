"""ASGI middleware for a console behind a reverse proxy.

Requests from a trusted proxy get the scheme, host and client address that the browser used. Under a sub-path, routes
and pages still use root-relative URLs, and the prefix is removed from requests and added to responses here.
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from litestar.types import ASGIApp

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.common.http_api.cross_origin import PROXIED
from plasmacloud.console.web.layout import POLICY

LOOPBACK: Final = "127.0.0.0/8,::1"
_BASE: Final = "plasma.base-path"
_PATH: Final = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
_HOST: Final = re.compile(r"[A-Za-z0-9._-]+(:\d+)?|\[[0-9A-Fa-f:.]+\](:\d+)?")
_URL_ATTRIBUTE: Final = re.compile(rb'( (?:href|src|action|formaction)=")(?=/(?!/))')
"""Matches only real attributes, because the page builder escapes every quotation mark in text."""
_COOKIE_PATH: Final = re.compile(rb"(; Path=)(/[^;]*)")

Headers = list[tuple[bytes, bytes]]


class ProxySettings(NamedTuple):
    """The addresses of trusted proxies, and the parts of the console's public URL, which are empty without one."""

    trusted: tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...] = ()
    scheme: str = ""
    host: str = ""
    base: str = ""

    def trusts(self, address: str) -> bool:
        try:
            peer = ipaddress.ip_address(address)
        except ValueError:
            return False
        peer = getattr(peer, "ipv4_mapped", None) or peer
        return any(peer in network for network in self.trusted)


def make_proxy_settings(trusted: str = LOOPBACK, public_url: str = "") -> ProxySettings:
    """Validate --trusted-proxy and --public-url. Raises `ConfigError`."""
    hint = "give addresses or networks: 10.0.0.5,10.1.0.0/24"
    with reported_as(ConfigError, "--trusted-proxy", ValueError, hint=hint):
        networks = tuple(
            ipaddress.ip_network(each.strip(), strict=False) for each in trusted.split(",") if each.strip()
        )
    if not public_url:
        return ProxySettings(networks)
    invalid = ConfigError(f"--public-url {public_url} is invalid", hint="write it like https://example.org/plasma")
    try:
        url = urlsplit(public_url)
    except ValueError:
        raise invalid from None
    base = url.path.rstrip("/")
    if url.scheme not in ("http", "https") or url.query or not (_HOST.fullmatch(url.netloc) and _PATH.fullmatch(base)):
        raise invalid
    host = url.netloc.lower().removesuffix(":443" if url.scheme == "https" else ":80")
    return ProxySettings(networks, url.scheme, host, base)


def public_url_of(scope: Mapping[str, Any], path: str) -> str:
    """Return the URL at which the request's browser reaches a path of the console."""
    host = dict(scope["headers"]).get(b"host", b"").decode("latin-1")
    return f"{scope['scheme']}://{host}{scope.get(_BASE, '')}{path}"


def as_sent_by_browser(scope: Mapping[str, Any], settings: ProxySettings) -> dict[str, Any]:
    """Return the scope without the sub-path, and with what a trusted proxy reports about the browser's request."""
    found = {**scope, _BASE: settings.base}
    if settings.base and f"{scope['path']}/".startswith(f"{settings.base}/"):  # Proxies may have removed it already.
        found["path"] = scope["path"].removeprefix(settings.base) or "/"
        found["raw_path"] = scope.get("raw_path", b"").removeprefix(settings.base.encode()) or b"/"
    if not scope.get("client") or not settings.trusts(scope["client"][0]):
        return found
    hosts, schemes, clients = (
        _values(scope["headers"], b"x-forwarded-" + name) for name in (b"host", b"proto", b"for")
    )
    named = [*_values(scope["headers"], b"host"), *_values(scope["headers"], b"origin")]
    public = settings.host and (settings.host in named or f"{settings.scheme}://{settings.host}" in named)
    if not (hosts or schemes or clients or public):
        return found
    found[PROXIED] = True
    if (scheme := settings.scheme or next(iter(schemes), "").lower()) in ("http", "https"):
        found["scheme"] = scheme
    if _HOST.fullmatch(host := settings.host or next(iter(hosts), "")):
        found["headers"] = [*(each for each in scope["headers"] if each[0] != b"host"), (b"host", host.encode())]
    if clients:  # Each proxy appends its peer, so only the entries up to the last untrusted one can be believed.
        found["client"] = (next((each for each in reversed(clients) if not settings.trusts(each)), clients[0])[:64], 0)
    return found


def with_base(page: bytes, base: str) -> bytes:
    """Move a page's root-relative URLs under ``base``, and tell its scripts about it."""
    page = _URL_ATTRIBUTE.sub(lambda found: found[1] + base.encode(), page)
    return page.replace(b"<html", f'<html data-base="{base}"'.encode(), 1)


def _values(headers: Iterable[tuple[bytes, bytes]], name: bytes) -> list[str]:
    joined = b",".join(value for key, value in headers if key == name).decode("latin-1")
    return [each.strip() for each in joined.split(",") if each.strip()]


def _rebased(name: bytes, value: bytes, base: bytes) -> bytes:
    if name.lower() == b"location" and value.startswith(b"/"):
        return base + value
    if name.lower() == b"set-cookie":
        return _COOKIE_PATH.sub(lambda found: found[1] + base + found[2].rstrip(b"/"), value)
    return value


class BehindProxy:
    """Applies `ProxySettings` to the requests and responses of an application."""

    def __init__(self, app: ASGIApp, settings: ProxySettings) -> None:
        self._app: Any = app
        self._settings = settings

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        base = self._settings.base
        start: Any = None
        page = b""

        async def send_rebased(message: Any) -> None:
            nonlocal start, page
            if message["type"] == "http.response.start":
                headers = [(name, _rebased(name, value, base.encode())) for name, value in message["headers"]]
                message = {**message, "headers": headers}
                if _is_page(headers):
                    start = message
                    return
            elif start is not None:
                page += message.get("body", b"")
                if message.get("more_body"):
                    return
                body = with_base(page, base)
                kept = [each for each in start["headers"] if each[0].lower() != b"content-length"]
                await send({**start, "headers": [*kept, (b"content-length", str(len(body)).encode())]})
                message = {**message, "body": body}
            await send(message)

        await self._app(as_sent_by_browser(scope, self._settings), receive, send_rebased if base else send)


def _is_page(headers: Headers) -> bool:
    """Return whether a response is one of the console's pages, as opposed to a download that happens to be HTML."""
    named = {name.lower(): value for name, value in headers}
    own = named.get(b"content-security-policy") == POLICY.encode() and b"content-disposition" not in named
    return own and named.get(b"content-type", b"").startswith(b"text/html")
