"""Runs uvicorn inside a process that keeps control of its own sockets, signals, logging and TLS.

By default uvicorn handles SIGTERM by draining connections, so a leader would not resign until its last client had left.
Here it ignores signals and serves until `HttpServer.stop` is called.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Iterator
from typing import Any

import uvicorn
from litestar.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol

from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.common.http_api.authentication import CLIENT_CERTIFICATE_SCOPE_KEY, PEER_SCOPE_KEY
from plasmacloud.common.http_api.listener import bind
from plasmacloud.common.http_api.server_tls import HttpServerTls
from plasmacloud.common.http_api.websocket import with_handshakes_as_requests

__all__ = ["DRAIN_S", "HttpServer", "PeerCertificateProtocol", "bind"]

DRAIN_S = 2
_MAX_CONNECTIONS = 512
_MAX_MESSAGE_BYTES = 1 << 20


class PeerCertificateProtocol(H11Protocol):
    """An HTTP/1.1 protocol that passes the client's certificate to the application."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app = _with_certificate(self.app, transport)


class _WebSocketProtocol(WebSocketsSansIOProtocol):
    """A WebSocket protocol that passes the client's certificate to the application."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.app = with_handshakes_as_requests(_with_certificate(self.app, transport))


def _with_certificate(app: Any, transport: asyncio.BaseTransport) -> Any:
    tls = transport.get_extra_info("ssl_object")
    if tls is None or tls.context.verify_mode == ssl.CERT_NONE:
        return app
    described, certificate = tls.getpeercert(), tls.getpeercert(binary_form=True) or b""

    async def with_certificate(scope: Any, receive: Any, send: Any) -> None:
        extensions = scope.setdefault("extensions", {})
        extensions[CLIENT_CERTIFICATE_SCOPE_KEY] = certificate
        if described:
            extensions[PEER_SCOPE_KEY] = described
        await app(scope, receive, send)

    return with_certificate


class HttpServer(uvicorn.Server):
    """Serves one application on one socket until `stop` is called.

    The TLS ``files`` are checked for renewal before each handshake. If they include a CA, clients are asked for a
    certificate. Raises `ConfigError` if the files cannot be used. With ``proxy_headers``, the client address and
    scheme that a proxy on 127.0.0.1 reports are believed.
    """

    def __init__(self, app: ASGIApp, files: TlsFiles | None, *, proxy_headers: bool = True) -> None:
        tls = None if files is None else HttpServerTls(files)
        for name in ("uvicorn.error", "uvicorn.access", "uvicorn.asgi"):
            logging.getLogger(name).disabled = True
        self._stopped = asyncio.Event()
        super().__init__(
            uvicorn.Config(
                app,
                http=PeerCertificateProtocol,
                ws=_WebSocketProtocol,
                ws_max_size=_MAX_MESSAGE_BYTES,
                ws_per_message_deflate=False,
                lifespan="off",
                interface="asgi3",
                log_config=None,
                access_log=False,
                server_header=False,
                proxy_headers=proxy_headers,
                timeout_keep_alive=30,
                timeout_graceful_shutdown=DRAIN_S,
                limit_concurrency=_MAX_CONNECTIONS,
                ssl_context_factory=None if tls is None else lambda *_: tls.context,
            )
        )

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signals to the process."""
        yield

    async def main_loop(self) -> None:
        """Renew the Date header every second. Uvicorn's own loop would wake an idle server ten times as often."""
        while not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_tick_s(1)):
                    await self._stopped.wait()

    def stop(self) -> None:
        """Stop accepting connections, finish the requests in progress, and exit."""
        self.should_exit = True
        self._stopped.set()
