"""A plain aiohttp server for bulk data: the handler gets raw paths and streamed bodies."""

import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from aiohttp import web

from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.server_tls import HttpServerTls

_IDLE_S: Final = 75.0
"""The timeout for an idle connection, and for reading the headers of a request."""
_DRAIN_S: Final = 2.0


@contextlib.asynccontextmanager
async def serve_data(
    sock: socket.socket, handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], files: TlsFiles | None
) -> AsyncIterator[None]:
    """Serve requests until the block ends.

    A request may have up to 128 headers of 8 KiB. If ``files`` includes a CA, clients may present a certificate from
    it.
    """
    logging.getLogger("aiohttp.server").disabled = True  # It would log a traceback for every malformed request.
    tls = None if files is None else HttpServerTls(files)
    server = web.Server(
        handler,
        access_log=None,
        auto_decompress=False,
        keepalive_timeout=_IDLE_S,
        max_line_size=1 << 20,  # Grafana asks for label values only by GET, so a URL may be as long as a form.
        read_bufsize=1 << 19,
    )
    runner = web.ServerRunner(server, shutdown_timeout=_DRAIN_S)
    await runner.setup()
    try:
        await web.SockSite(runner, sock, ssl_context=None if tls is None else tls.context, backlog=1024).start()
        yield
    finally:
        await runner.cleanup()
