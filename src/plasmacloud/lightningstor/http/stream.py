"""Buffered I/O on one client connection, with bounded memory and a deadline for every wait.

Deadlines are plain numbers that the server checks once a second, because a timer per wait would cost too much.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from plasmacloud.base.transports import close_once
from plasmacloud.rpc.bulk import Bytes

_BUFFERED_BYTES: Final = 1 << 20
_LITTLE_BYTES: Final = 64 << 10
_OBJECT_BYTES: Final = 64
"""The overhead charged per buffered piece, so that tiny packets cannot exceed the memory limit."""
_TURN_RECEIPTS: Final = 200
"""After this many reads without waiting, the task yields to the event loop."""
_NEVER: Final = float("inf")


class ClientStream(asyncio.Protocol):
    """A client connection, used by one task. Waits raise `TimeoutError`, or `EOFError` once it is closed.

    Times are from `time.monotonic`. ``ended_s`` is when the client closed its side.
    """

    transport: asyncio.Transport

    def __init__(self, opened: Callable[["ClientStream"], None], closed: Callable[["ClientStream"], None]) -> None:
        self.address = ""
        self.secure = False
        self.ended_s = _NEVER
        self._loop = asyncio.get_running_loop()
        self._opened, self._closed = opened, closed
        self._pieces: deque[bytes] = deque()
        self._unsent: list[Bytes] = []
        self._at = self._buffered = self._receipts = 0
        self._paused = self._congested = False
        self._waiter: asyncio.Future[None] | None = None
        self._deadline_s = _NEVER

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.address = (transport.get_extra_info("peername") or ("",))[0]
        self.secure = transport.get_extra_info("sslcontext") is not None
        self._opened(self)

    def data_received(self, data: bytes) -> None:
        self._pieces.append(data)
        self._buffered += len(data) + _OBJECT_BYTES
        if self._buffered > _BUFFERED_BYTES and not self._paused:
            self._paused = True
            self.transport.pause_reading()
        self._wake()

    def eof_received(self) -> bool:
        self.ended_s = time.monotonic()
        self._wake()
        return not self.secure  # TLS cannot stay half open

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended_s = min(self.ended_s, time.monotonic())
        self._wake()
        self._closed(self)

    def pause_writing(self) -> None:
        self._congested = True

    def resume_writing(self) -> None:
        self._congested = False
        self._wake()

    def expire(self, now_s: float) -> None:
        """Time out an overdue wait, or abort a closing connection whose last bytes are not being read."""
        if now_s < self._deadline_s:
            return
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(TimeoutError())
        elif self.transport.is_closing():
            self.transport.abort()

    async def receive(self, most: int, deadline_s: float, end: bytes = b"") -> bytes:
        """Read from 1 to ``most`` bytes, stopping after ``end`` if that arrived in one piece."""
        self._receipts += 1
        if self._receipts > _TURN_RECEIPTS:
            self._receipts = 0
            await asyncio.sleep(0)
        while not self._pieces:
            if self.ended_s != _NEVER:
                raise EOFError
            await self._wait(deadline_s)
        piece, start = self._pieces[0], self._at
        stop = start + most
        if end and (found := piece.find(end, start, stop)) >= 0:
            stop = found + len(end)
        if stop < len(piece):
            self._at = stop
            return piece[start:stop]
        self._pieces.popleft()
        self._at = 0
        self._buffered -= len(piece) + _OBJECT_BYTES
        if self._paused and self._buffered < _BUFFERED_BYTES // 2 and not self.transport.is_closing():
            self._paused = False
            self.transport.resume_reading()
        return piece[start:]

    def give_back(self, data: bytes) -> None:
        """Push data back, so that it is received next."""
        if self._at:
            self._pieces[0] = self._pieces[0][self._at :]
            self._buffered -= self._at
            self._at = 0
        self._pieces.appendleft(data)
        self._buffered += len(data) + _OBJECT_BYTES

    def send(self, pieces: list[Bytes]) -> None:
        """Queue data for the next loop iteration; a system call between two requests would slow down the second."""
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent += pieces

    async def drain(self, within_s: float) -> None:
        """Wait until little unsent data remains in this process."""
        if sum(map(len, self._unsent)) > _LITTLE_BYTES:
            await asyncio.sleep(0)
        deadline_s = time.monotonic() + within_s
        while self._congested and not self.transport.is_closing():
            await self._wait(deadline_s)
        if self.transport.is_closing():
            raise EOFError

    def end_sending(self) -> None:
        """Flush, and half-close the connection if the transport supports it."""
        self._flush()
        if self.transport.can_write_eof() and not self.transport.is_closing():
            with contextlib.suppress(OSError):  # The client has gone already.
                self.transport.write_eof()

    def close(self, within_s: float) -> None:
        """Close the connection once everything is sent, or abort it after ``within_s`` seconds."""
        self._flush()
        self._deadline_s = time.monotonic() + within_s
        close_once(self.transport)

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        if unsent and not self.transport.is_closing():
            self.transport.writelines(unsent)

    async def _wait(self, deadline_s: float) -> None:
        if time.monotonic() > deadline_s:
            raise TimeoutError
        self._receipts = 0
        self._waiter, self._deadline_s = self._loop.create_future(), deadline_s
        await self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
