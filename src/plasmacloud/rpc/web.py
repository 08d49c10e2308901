"""Plain HTTP endpoints on the gRPC port, for users, browsers and Prometheus.

`Http1Connection` and `WebCall` (HTTP/2) read requests and write responses; a `WebTable` holds the handlers.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Final
from urllib.parse import parse_qs

import msgspec

from plasmacloud.base.logging import get_logger

log = get_logger("rpc")

TEXT: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"
_REQUEST_S: Final = 2e-4
_BYTE_S: Final = 1e-7  # JSON to protobuf


class HttpRequest(msgspec.Struct, frozen=True):
    """A complete HTTP request. Header names are in lower case."""

    method: str
    path: str
    query: str = ""
    headers: Mapping[str, str] = {}
    body: bytes = b""
    late: bool = False
    """Whether the request was queued for longer than `Limits.max_line_s`. Shed it if it is safe to retry."""
    client_name: str = ""
    """The common name of the client certificate, or an empty string."""

    @property
    def cost_s(self) -> float:
        """The estimated time to serve the request. It is charged in advance, since the read scheduler ignores tasks."""
        return _REQUEST_S + _BYTE_S * len(self.body)

    def parameters(self) -> dict[str, list[str]]:
        """Return the query parameters. A parameter without a value maps to an empty string."""
        return parse_qs(self.query, keep_blank_values=True)


class HttpResponse(msgspec.Struct, frozen=True):
    """An HTTP response."""

    status: int = 200
    body: bytes = b""
    content_type: str = TEXT
    headers: tuple[tuple[str, str], ...] = ()
    pieces: AsyncGenerator[bytes, None] | None = None
    """A streamed body, used instead of ``body``. The generator is closed when the client goes away."""


HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]


def text_response(status: int, text: str, *headers: tuple[str, str]) -> HttpResponse:
    return HttpResponse(status, text.encode() + b"\n", TEXT, headers)


def json_response(value: object, status: int = 200) -> HttpResponse:
    """Build a JSON response without whitespace, as Go's encoder does."""
    return HttpResponse(status, json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(), JSON)


class WebTable:
    """Maps HTTP paths to handlers. Fill it before the server starts."""

    def __init__(self) -> None:
        self._handlers: dict[str, tuple[str, HttpHandler]] = {}
        self.patient: set[str] = set()
        """Paths of long-running requests. A client that half-closes its connection during one counts as gone."""
        self.requests = 0
        self.shed = 0
        """Requests refused because of load."""

    def get(self, path: str, handler: HttpHandler) -> None:
        self._add(path, "GET", handler)

    def post(self, path: str, handler: HttpHandler) -> None:
        self._add(path, "POST", handler)

    def _add(self, path: str, method: str, handler: HttpHandler) -> None:
        assert path.startswith("/"), path
        assert path not in self._handlers, path
        self._handlers[path] = (method, handler)

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Dispatch a request. A handler's exception is logged and answered with a plain 500."""
        self.requests += 1
        known = self._handlers.get(request.path)
        if known is None:
            return text_response(404, "404 page not found")
        method, handler = known
        if ("GET" if request.method == "HEAD" else request.method) != method:
            return text_response(405, "Method Not Allowed", ("allow", method))
        if method == "POST" and "origin" in request.headers:
            # Any web page can make a browser POST to loopback and private addresses without a CORS preflight.
            return text_response(403, "requests made by web pages of other origins are refused")
        try:
            return await handler(request)
        except Exception:  # a handler's bug must not end the connection
            log.error("handler failed", path=request.path, exc_info=True)
            return text_response(500, "internal error")
