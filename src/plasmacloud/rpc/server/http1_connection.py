"""HTTP/1.1 on the gRPC port: one request at a time, parsed strictly by h11 and answered from a `WebTable`.

A streaming body is sent in chunks at the client's pace. A client that closes its side during a streaming response
counts as gone; before an ordinary response, it may only have half-closed.

A connection buffers one request, one response and a little pipelined input; beyond that, and while the client does not
read its responses, reading is paused. It shares the `read_scheduler` with HTTP/2 connections, at one request per share.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from email.utils import formatdate
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import h11

from plasmacloud.base.logging import get_logger
from plasmacloud.base.transports import close_once
from plasmacloud.rpc.server.web_call import TOO_LARGE
from plasmacloud.rpc.web import HttpRequest, HttpResponse, WebTable, text_response

if TYPE_CHECKING:
    from plasmacloud.rpc.server.server import Server

log = get_logger("rpc")

_MAX_HEADERS: Final = 128
_MAX_AHEAD_BYTES: Final = 64 * 1024
_LINGER_S: Final = 1.0  # how long a client that was refused is read (and ignored), so that the answer arrives


def _now() -> str:
    return formatdate(time.time(), usegmt=True)


def _reason(status: int) -> bytes:
    return HTTPStatus(status).phrase.encode()


class Http1Connection(asyncio.Protocol):
    """Takes over the transport of a connection whose first bytes were not HTTP/2."""

    def __init__(
        self, server: Server, web: WebTable, transport: asyncio.Transport, peer: str, client_name: str = ""
    ) -> None:
        self._server = server
        self._web = web
        self._transport = transport
        self._limits = server.limits
        self._loop = asyncio.get_running_loop()
        self._wire = h11.Connection(h11.SERVER, max_incomplete_event_size=self._limits.max_header_list_bytes)
        self.peer = peer
        self._client_name = client_name
        self.requests = 0
        self.bytes_received = 0
        self.bytes_sent = 0
        self.streams: dict[int, HttpRequest] = {}  # the request being served, in the same shape as for HTTP/2
        self._request: h11.Request | None = None
        self._body = bytearray()
        self._task: asyncio.Task[None] | None = None
        self._turns = server.turns
        self._read_queued = False
        self._arrived = (0, 0.0)  # scheduler turn and loop time at which the queued input arrived
        self._late = False
        self._write_paused = False
        self._may_write = asyncio.Event()
        self._may_write.set()
        self._streaming = False
        self._refused = False
        self._leaving = False
        self._linger: asyncio.TimerHandle | None = None
        self._waits_since_s = self._loop.time()  # for a request to begin, or to be complete
        self._sent_seen = (0, self._waits_since_s)

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        self.bytes_received += len(data)
        if self._refused:
            return
        if self._request is None and not self._wire.trailing_data[0]:
            self._waits_since_s = self._loop.time()
        self._wire.receive_data(data)
        self._handle()

    def eof_received(self) -> bool:
        if not self._refused and not self._waits_long() and (self._task is not None or self._read_queued):
            self._leaving = True
            # A client that has shut its side still reads the answer, but TLS cannot stay half open.
            return self._transport.get_extra_info("ssl_object") is None
        return False

    def _waits_long(self) -> bool:
        """Return whether the response is long-running, in which case a half-close means that the client is gone."""
        return self._streaming or any(request.path in self._web.patient for request in self.streams.values())

    def connection_lost(self, exc: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()
        if self._linger is not None:
            self._linger.cancel()
        self._refused = True
        self._server.dismiss(self)

    def pause_writing(self) -> None:
        self._write_paused = True
        self._may_write.clear()
        self._set_reading()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._may_write.set()
        self._handle()

    # Reading, scheduled fairly between connections

    def _handle(self) -> None:
        """Process the buffered input now, or queue this connection in the read scheduler."""
        if not (self._read_queued or self._write_paused or self._task is not None or self._refused):
            if self._turns.may_begin():
                self._read()
            elif self._wire.trailing_data[0]:
                self._read_queued = True
                self._arrived = (self._turns.number, self._loop.time())
                self._turns.join(self)
        self._set_reading()

    def take_turn(self) -> None:
        """Handle up to one request, when the read scheduler reaches this connection."""
        self._read_queued = False
        if self._refused or self._transport.is_closing():
            return
        turn, arrived_s = self._arrived
        self._late = (
            self._turns.number - turn >= self._limits.max_line_turns
            and self._loop.time() - arrived_s > self._limits.max_line_s
        )
        if not self._write_paused:
            self._read()
        self._late = False
        if self._leaving and self._task is None and not self._refused:
            close_once(self._transport)  # the queued input was not a complete request
        self._set_reading()

    def _set_reading(self) -> None:
        if self._transport.is_closing():
            return
        ahead = self._task is not None and len(self._wire.trailing_data[0]) > _MAX_AHEAD_BYTES
        if (self._read_queued or self._write_paused or ahead) and not self._refused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _read(self) -> None:
        try:
            while self._task is None and not self._refused:
                event = self._wire.next_event()
                if event is h11.NEED_DATA:
                    if self._wire.they_are_waiting_for_100_continue:
                        self._send(h11.InformationalResponse(status_code=100, headers=[]))
                    return
                if event is h11.PAUSED:
                    return
                self._on_event(event)
        except h11.RemoteProtocolError as error:
            self._refuse(text_response(error.error_status_hint, f"malformed request: {error}"))
        except Exception:  # nothing else would close this connection
            log.error("connection failed", peer=self.peer, exc_info=True)
            self.abort()

    def _on_event(self, event: object) -> None:
        if isinstance(event, h11.Request):
            self._request = event
            self._body.clear()
            self._check_head(event)
        elif isinstance(event, h11.Data):
            self._body += event.data
            if len(self._body) > self._limits.max_recv_bytes:
                self._refuse(TOO_LARGE)
        elif isinstance(event, h11.EndOfMessage):
            self._begin()
        elif isinstance(event, h11.ConnectionClosed):
            close_once(self._transport)
            self._refused = True

    def _check_head(self, request: h11.Request) -> None:
        if len(request.headers) > _MAX_HEADERS:
            self._refuse(text_response(431, f"more than {_MAX_HEADERS} headers"))
            return
        for name, value in request.headers:
            if name == b"content-length" and int(value) > self._limits.max_recv_bytes:
                self._refuse(TOO_LARGE)
            elif name == b"expect" and value.lower() != b"100-continue":
                self._refuse(text_response(417, "the Expect header supports only 100-continue"))
            if self._refused:
                return

    # Answering

    def _begin(self) -> None:
        assert self._request is not None
        path, _, query = self._request.target.decode("latin-1").partition("?")
        request = HttpRequest(
            self._request.method.decode("latin-1"),
            path,
            query,
            {name.decode("latin-1"): value.decode("latin-1") for name, value in self._request.headers},
            bytes(self._body),
            self._late,
            self._client_name,
        )
        self._body.clear()
        self.requests += 1
        self.streams[0] = request
        self._turns.charge(request.cost_s)
        if self._leaving and self._waits_long():
            close_once(self._transport)
            return
        self._task = self._server.spawn(self._serve(request))

    async def _serve(self, request: HttpRequest) -> None:
        try:
            response = await self._web.respond(request)
            if response.pieces is not None:
                await self._answer_in_pieces(response, response.pieces)
            elif not self._refused:
                self._send_response(response, close=self._leaving or self._server.closing)
                self._answered()
        except Exception:  # else the connection would wait for this answer for ever
            log.error("request failed", peer=self.peer, path=request.path, exc_info=True)
            self.abort()

    async def _answer_in_pieces(self, response: HttpResponse, pieces: AsyncGenerator[bytes, None]) -> None:
        self._streaming = True
        async with aclosing(pieces):
            if self._refused:
                return
            headers = [("content-type", response.content_type), ("date", _now()), *response.headers]
            if self._leaving or self._server.closing:
                headers.append(("connection", "close"))
            self._send(h11.Response(status_code=response.status, headers=headers, reason=_reason(response.status)))
            async for piece in pieces:
                self._send(h11.Data(data=piece))
                await self._may_write.wait()
            self._send(h11.EndOfMessage())
        self._streaming = False
        self._answered()

    def _answered(self) -> None:
        """Finish the current request and start reading the next."""
        self._task = None
        self._request = None
        self.streams.clear()
        self._waits_since_s = self._loop.time()
        if self._wire.our_state is h11.MUST_CLOSE:
            close_once(self._transport)
        else:
            self._wire.start_next_cycle()
            self._handle()

    def _send_response(self, response: HttpResponse, *, close: bool) -> None:
        headers = [
            ("content-type", response.content_type),
            ("content-length", str(len(response.body))),
            ("date", _now()),
            *response.headers,
        ]
        if close:
            headers.append(("connection", "close"))
        head = self._request is not None and self._request.method == b"HEAD"
        self._send(
            h11.Response(status_code=response.status, headers=headers, reason=_reason(response.status)),
            None if head else h11.Data(data=response.body),
            h11.EndOfMessage(),
        )

    def _send(self, *events: h11.Event | None) -> None:
        data = b"".join([self._wire.send(event) or b"" for event in events if event is not None])
        self.bytes_sent += len(data)
        self._transport.write(data)

    def _refuse(self, response: HttpResponse) -> None:
        """Send an error response at once and close, ignoring the rest of the request."""
        if self._refused:
            return
        if self._wire.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._send_response(response, close=True)
        self._refused = True
        self._body.clear()
        self._server.noted.info("request refused", peer=self.peer, status=response.status)
        if self._transport.can_write_eof():
            self._transport.write_eof()
            self._linger = self._loop.call_later(_LINGER_S, self.abort)
        else:
            close_once(self._transport)

    # The `ServedConnection` interface

    def check(self, now_s: float) -> None:
        """Close the connection if a request is incomplete, the client does not read, or it is idle for too long."""
        unsent = self._transport.get_write_buffer_size()
        sent = self.bytes_sent - unsent
        if not unsent or sent != self._sent_seen[0]:
            self._sent_seen = (sent, now_s)
        if now_s - self._sent_seen[1] >= self._limits.stall_timeout_s:
            self.abort()
        elif (
            self._transport.is_closing()
            or self._task is not None
            or self._refused
            or self._read_queued
            or self._write_paused
        ):
            return
        elif self._request is not None or self._wire.trailing_data[0]:
            if now_s - self._waits_since_s >= self._limits.frame_timeout_s:
                self._refuse(text_response(408, "the request did not arrive in time"))
        elif now_s - self._waits_since_s >= self._limits.http1_idle_timeout_s:
            close_once(self._transport)

    @property
    def held_bytes(self) -> int:
        """The memory used by this client's request and response."""
        return len(self._body) + len(self._wire.trailing_data[0]) + self._transport.get_write_buffer_size()

    def close_to_free_memory(self, reason: str) -> None:
        self.abort()

    def drain(self) -> None:
        """Finish the request under way and close."""
        self._leaving = True
        if self._task is None and not self._read_queued:
            close_once(self._transport)

    def abort(self) -> None:
        self._transport.abort()
