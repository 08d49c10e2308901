"""Function calls between a storage server and one of its workers, in both directions.

Messages are pickled. That is safe because the socket has no name, and both processes are forks of one program.
"""

import asyncio
import collections
import contextlib
import errno
import inspect
import itertools
import pickle
import socket
import types
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Generic, NamedTuple, TypeVar, TypeVarTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

ANSWER_S: Final = 60.0
"""How long a thread waits for another process of the same server."""
_LENGTH_BYTES: Final = 4
_BUFFER_BYTES: Final = 16 << 10
_PIECE_BYTES: Final = 256 << 10
"""The socket takes this much at once, so that the transport need not copy the data of a disk."""

Args = TypeVarTuple("Args")
T = TypeVar("T")
Remote = TypeVar("Remote")
log = get_logger("pool")


def unavailable() -> OSError:
    """Return the error of a call whose outcome is unknown, because the other process has ended."""
    return ConnectionResetError(errno.ECONNRESET, "the storage worker of the disk is restarting")


class _Call(NamedTuple):
    number: int
    """The number of the reply, or 0 if none is wanted."""
    function: Callable[..., object]
    arguments: tuple[object, ...]


class _Reply(NamedTuple):
    number: int
    result: object = None
    error: Exception | None = None


class _Cancel(NamedTuple):
    number: int


class Endpoint(asyncio.BufferedProtocol, Generic[Remote]):
    """Calls the methods of the other process's ``Remote`` object. Calls begin in the order in which they were made.

    A call has no deadline of its own, because it may wait for a drive. It fails when the other process ends.
    """

    def __init__(self) -> None:
        self.closed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._local: object = None
        self._transport: asyncio.Transport | None = None
        self._buffer, self._filled_bytes = memoryview(bytearray(_BUFFER_BYTES)), 0
        self._unsent: collections.deque[memoryview] = collections.deque()
        self._is_paused = False
        self._numbers = itertools.count(1)
        self._replies: dict[int, asyncio.Future[_Reply]] = {}
        self._running: dict[asyncio.Task[None], int] = {}

    async def connect(self, connection: socket.socket, local: object) -> None:
        """Begin to execute the other process's calls on ``local``."""
        self._local = local
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * _PIECE_BYTES)
        await self._loop.create_unix_connection(lambda: self, sock=connection)

    def close(self) -> None:
        """Fail the calls in both directions, and accept no further message."""
        self.closed.set()
        if self._transport is not None:
            self._transport.abort()
        for number in self._replies:
            self._dispatch(_Reply(number, error=unavailable()))
        for task in self._running:
            task.cancel()

    async def call(self, method: Callable[[Remote, *Args], Awaitable[T]], *arguments: *Args) -> T:
        """Return the result of a method, or raise its error or ``OSError``. Cancelling this also cancels the method."""
        if self.closed.is_set():
            raise unavailable()
        number = next(self._numbers)
        self._replies[number] = self._loop.create_future()
        try:
            self._send(_Call(number, method, arguments))
            reply = await self._replies[number]
        except asyncio.CancelledError:
            self._send(_Cancel(number))
            raise
        finally:
            del self._replies[number]
        if reply.error is not None:
            raise reply.error
        return reply.result  # type: ignore[return-value]

    def post(self, method: Callable[[Remote, *Args], object], *arguments: *Args) -> None:
        """Call a method without waiting for it. Nothing happens if the other process has ended."""
        self._send(_Call(0, method, arguments))

    def wait(self, call: Coroutine[Any, Any, T], timeout_s: float = ANSWER_S) -> T:
        """Run a `call` from a thread other than the event loop's, and block until it has a result."""
        return asyncio.run_coroutine_threadsafe(asyncio.wait_for(call, timeout_s), self._loop).result()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self.close()

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._buffer[self._filled_bytes :]

    def buffer_updated(self, nbytes: int) -> None:
        """Dispatch the complete messages, and continue in a buffer that can hold all of the next one."""
        self._filled_bytes += nbytes
        rest = self._buffer[: self._filled_bytes]
        while len(rest) >= (end := _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES])):
            self._dispatch(pickle.loads(rest[_LENGTH_BYTES:end]))
            rest = rest[end:]
        if len(rest) < self._filled_bytes or end > len(self._buffer):
            self._buffer, self._filled_bytes = memoryview(bytearray(max(end, _BUFFER_BYTES))), len(rest)
            self._buffer[: len(rest)] = rest

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._flush()

    def _dispatch(self, message: _Call | _Reply | _Cancel) -> None:
        if isinstance(message, _Call):
            task = asyncio.create_task(self._execute(message))
            self._running[task] = message.number
            task.add_done_callback(self._running.pop)
        elif isinstance(message, _Cancel):
            for task, number in self._running.items():
                if number == message.number:
                    task.cancel()
        elif (reply := self._replies.get(message.number)) is not None and not reply.done():
            reply.set_result(message)

    async def _execute(self, call: _Call) -> None:
        try:
            result = call.function(self._local, *call.arguments)
            self._reply(_Reply(call.number, await result if inspect.isawaitable(result) else result))
        except asyncio.CancelledError:
            self._reply(_Reply(call.number, error=OSError(errno.ECANCELED, "the call was cancelled")))
            raise
        except Exception as error:
            if not isinstance(error, OSError | PlasmaError):
                log.error("internal error in a call between storage processes", exc_info=error)
            self._reply(_Reply(call.number, error=_portable(error)))

    def _reply(self, reply: _Reply) -> None:
        if reply.number:
            self._send(reply)

    def _send(self, message: _Call | _Reply | _Cancel) -> None:
        if self._transport is not None and not self._transport.is_closing():
            parts: list[bytes] = []  # A large value is a part of its own, which is not a copy.
            pickle.Pickler(types.SimpleNamespace(write=parts.append), pickle.HIGHEST_PROTOCOL).dump(message)
            parts[0] = sum(map(len, parts)).to_bytes(_LENGTH_BYTES) + parts[0]
            for part in (memoryview(bytes(each)) for each in parts):
                self._unsent.extend(part[at : at + _PIECE_BYTES] for at in range(0, len(part), _PIECE_BYTES))
            self._flush()

    def _flush(self) -> None:
        while self._unsent and not self._is_paused and self._transport and not self._transport.is_closing():
            self._transport.write(self._unsent.popleft())


def _portable(error: Exception) -> Exception:
    """Return an error that survives pickling, which a class with its own constructor may not."""
    with contextlib.suppress(TypeError, AttributeError, pickle.PickleError):
        if str(pickle.loads(pickle.dumps(error))) == str(error):
            return error
    if isinstance(error, OSError):
        return OSError(*error.args)
    return PlasmaError(str(error), hint=error.hint) if isinstance(error, PlasmaError) else RuntimeError(repr(error))
