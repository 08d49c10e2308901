"""The HTTP server: accepts connections, and serves the requests on each in sequence."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.server_tls import HttpServerTls
from plasmacloud.lightningstor.http.exchange import Exchange, Response
from plasmacloud.lightningstor.http.message_head import (
    MOST_HEAD_BYTES,
    HeadError,
    HeadTooLarge,
    RequestHead,
    parse_head,
)
from plasmacloud.lightningstor.http.request_batching import ReadBatcher
from plasmacloud.lightningstor.http.stream import ClientStream

Handler = Callable[[Exchange], Awaitable[None]]
Refuser = Callable[[Exception], Response]

_IDLE_S: Final = 75.0
"""The idle timeout of a connection, which also limits the time to send a request head."""
_LINGER_S: Final = 10.0
"""How long to keep reading from a client before closing; closing earlier could destroy the response in transit."""
_DRAIN_S: Final = 2.0
_LOOK_S: Final = 1.0
_READERS_WAIT_S: Final = 0.01
_END: Final = b"\r\n\r\n"

log = get_logger("s3")


@contextlib.asynccontextmanager
async def serve_http(
    sock: socket.socket, handler: Handler, refuse: Refuser, files: TlsFiles | None
) -> AsyncIterator[None]:
    """Serve HTTP for the duration of the block.

    ``refuse`` builds the response to a malformed request. If ``files`` has a CA, clients may present a certificate.
    """
    tls = None if files is None else HttpServerTls(files)
    connections = _Connections(handler, refuse)
    server = await asyncio.get_running_loop().create_server(
        connections.new, sock=sock, ssl=None if tls is None else tls.context, backlog=1024
    )
    watching = asyncio.create_task(connections.watch_deadlines())
    try:
        yield
    finally:
        server.close()
        await cancel_all(watching)
        await connections.close()


class _Connections:
    def __init__(self, handler: Handler, refuse: Refuser) -> None:
        self._handler = handler
        self._refuse = refuse
        self._streams: set[ClientStream] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._readers = ReadBatcher(_READERS_WAIT_S)
        self._at_work = 0
        self._stopping = False

    def new(self) -> ClientStream:
        return ClientStream(self._opened, self._streams.discard)

    async def watch_deadlines(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_S)
            now_s = time.monotonic()
            for stream in list(self._streams):
                stream.expire(now_s)

    async def close(self) -> None:
        """Wait briefly for requests in progress, then close all connections."""
        self._stopping = True
        for _ in range(100):
            if self._at_work:
                await asyncio.sleep(_DRAIN_S / 100)
        await cancel_all(*self._tasks)
        for stream in list(self._streams):
            stream.transport.abort()

    def _opened(self, stream: ClientStream) -> None:
        self._streams.add(stream)
        task = asyncio.create_task(self._serve(stream))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, stream: ClientStream) -> None:
        try:
            while not self._stopping and await self._exchange(stream):
                pass
        except (TimeoutError, EOFError):
            pass
        except Exception:
            log.error("HTTP connection failed with an internal error", address=stream.address, exc_info=True)
        finally:
            stream.close(_IDLE_S)

    async def _exchange(self, stream: ClientStream) -> bool:
        """Serve one request, and return whether the connection can be reused."""
        try:
            exchange = await self._answer(stream, await _receive_head(stream))
        except HeadError as error:
            await Exchange(stream, RequestHead("", "", {}, 0, keep_alive=False)).answer(self._refuse(error))
            await _linger(stream)
            return False
        if not exchange.answered:
            return False
        if exchange.body.at_eof():
            return exchange.keep_alive
        if not exchange.keep_alive:
            await _linger(stream)
            return False
        with contextlib.suppress(ValueError):
            async with asyncio.timeout(_LINGER_S):
                while await exchange.body.read():
                    pass
        return exchange.body.at_eof()

    async def _answer(self, stream: ClientStream, head: bytes) -> Exchange:
        self._at_work += 1
        try:
            if head.startswith((b"GET ", b"HEAD ")) and (turn := self._readers.join(stream, alone=self._at_work == 1)):
                await turn
            exchange = Exchange(stream, parse_head(head))
            await self._handler(exchange)
        finally:
            self._at_work -= 1
        return exchange


async def _receive_head(stream: ClientStream) -> bytes:
    """Read a request head, skipping leading empty lines."""
    deadline_s = time.monotonic() + _IDLE_S
    piece = await stream.receive(MOST_HEAD_BYTES, deadline_s, _END)
    if piece.endswith(_END) and piece[0] != _END[0]:
        return piece[: -len(_END)]
    head, searched, left = bytearray(piece.lstrip(b"\r\n")), 0, MOST_HEAD_BYTES - len(piece)
    while (length := head.find(_END, searched)) < 0:
        if not left:
            raise HeadTooLarge(f"the request head exceeds {MOST_HEAD_BYTES} bytes")
        if head[:1] and not head[:1].isupper():
            raise HeadError("this port speaks HTTP" + ("" if stream.secure else ", without TLS"))
        if head.find(b"\n\n", searched) >= 0:
            raise HeadError("header lines must end with CR LF")
        searched, piece = max(0, len(head) - len(_END)), await stream.receive(left, deadline_s, _END)
        head += piece if head else piece.lstrip(b"\r\n")
        left -= len(piece)
    if rest := head[length + len(_END) :]:
        stream.give_back(bytes(rest))
    return bytes(head[:length])


async def _linger(stream: ClientStream) -> None:
    """Half-close the connection, and discard input until the stream raises on EOF or timeout."""
    stream.end_sending()
    deadline_s = time.monotonic() + _LINGER_S
    while True:
        await stream.receive(1 << 20, deadline_s)
