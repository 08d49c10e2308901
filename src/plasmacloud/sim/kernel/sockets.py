"""The substitute for TCP and Unix stream sockets."""

import errno
import functools
import os
import socket
import stat
import struct
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Self

from plasmacloud.sim.kernel import file_calls
from plasmacloud.sim.kernel.descriptors import Descriptor, os_error
from plasmacloud.sim.kernel.network import Flow
from plasmacloud.sim.kernel.threads import WaitQueue, current_process

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Machine, Process

_WINDOW_BYTES = 1 << 20
_SPLIT_SHARE = 0.1
_CONNECT_NS = 127_000_000_000
_TCP_INFO = struct.Struct("=100xI52xI72x")  # Only tcpi_total_retrans and tcpi_data_segs_out are filled in.


class Socket(Descriptor):
    """A socket, with the methods of `socket.socket` that the product and asyncio use."""

    type, proto = socket.SOCK_STREAM, 0

    def __init__(
        self, family: int = socket.AF_INET, *_kind: int, process: "Process | None" = None, **_options: int
    ) -> None:
        super().__init__(process or current_process())
        self.family = family
        self.on_change: Callable[[Socket], None] | None = None
        self._machine, self._network = self.process.machine, self.process.kernel.network
        self._name: Any = "" if family == socket.AF_UNIX else (self._machine.address, next(self._machine.ports))
        self._timeout_s: float | None = None
        self._waiters = WaitQueue()
        self._backlog: deque[Socket] = deque()
        self._peer: Socket | None = None
        self._flow: Flow | None = None
        self._received = bytearray()
        self._unread_bytes = 0  # sent, but not read by the peer yet
        self._error = 0
        self._is_at_end = self._is_shut = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def is_readable(self) -> bool:
        return bool(self._received or self._backlog or self._is_at_end or self._error)

    def is_writable(self) -> bool:
        return bool(self._error or self._is_shut or (self._peer and self._unread_bytes < _WINDOW_BYTES))

    def _changed(self) -> None:
        self._waiters.notify()
        if self.on_change is not None:
            self.on_change(self)

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        if self.number < 0:
            raise os_error(errno.EBADF)
        if not self._waiters.wait_for(condition, self._timeout_s):
            raise TimeoutError("timed out") if self._timeout_s else os_error(errno.EAGAIN)
        if self._error:
            raise os_error(self._error)

    def _fail(self, code: int) -> None:
        self._error = self._error or code
        self._changed()

    # Options

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def setblocking(self, is_blocking: bool) -> None:
        self._timeout_s = None if is_blocking else 0

    def setsockopt(self, *_option: object) -> None:
        """Ignore an option."""

    def getsockopt(self, level: int, option: int, *size: int) -> int | bytes:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO) and self._flow is not None:
            return _TCP_INFO.pack(self._flow.lost, self._flow.sent)[: size[0]]
        if (level, option) != (socket.SOL_SOCKET, socket.SO_ERROR):
            raise os_error(errno.ENOPROTOOPT)
        return self._error

    def getsockname(self) -> Any:
        return self._name

    def getpeername(self) -> Any:
        if self._peer is None:
            raise os_error(errno.ENOTCONN)
        return self._peer._name

    # Connections

    def bind(self, address: Any) -> None:
        if self.family == socket.AF_UNIX:
            file_calls.make_node(address, stat.S_IFSOCK | 0o600)
            self._name = os.fspath(address)
        elif address[1] in self._machine.listeners:
            raise os_error(errno.EADDRINUSE)
        else:
            self._name = address[0], address[1] or self._name[1]

    def _port(self, address: Any) -> object:
        return file_calls.find(address) if self.family == socket.AF_UNIX else address[1]

    def listen(self, _backlog: int = 0) -> None:
        if self not in self._machine.listeners.values():
            self._machine.listeners[self._port(self._name)] = self

    def accept(self) -> tuple["Socket", Any]:
        self._wait_for(self.is_readable)
        if not self._backlog:
            raise os_error(errno.EINVAL)
        connection = self._backlog.popleft()
        return connection, connection.getpeername()

    def connect(self, address: Any) -> None:
        if self.family == socket.AF_UNIX:
            self._answered(self._offer(self._machine, self._port(address)))
        else:
            is_local = address[0] in ("127.0.0.1", "localhost")
            target = self._machine if is_local else self.process.kernel.machines.get(address[0])
            if target is None:
                raise os_error(errno.EHOSTUNREACH)
            if target is not self._machine and self._network.rejecting & {target, self._machine}:
                raise os_error(errno.ECONNREFUSED)
            Flow(self._network, self._machine, target).send(lambda: self._request_arrived(target, address[1]))
            self._network.world.after(_CONNECT_NS, lambda: None if self._peer else self._fail(errno.ETIMEDOUT))
        self._wait_for(self.is_writable)

    def _request_arrived(self, target: "Machine", port: int) -> None:
        if self.number >= 0 and not self._error:
            peer = self._offer(target, port)
            flow = (peer and peer._flow) or Flow(self._network, target, self._machine)
            flow.send(lambda: self._answered(peer))

    def _offer(self, target: "Machine", port: object) -> "Socket | None":
        """Return the server's end of a new connection, or None if nothing listens."""
        if (listener := target.listeners.get(port)) is None:
            return None
        peer = Socket(self.family, process=listener.process)
        peer._name = listener._name
        peer._answered(self)
        listener._backlog.append(peer)
        listener._changed()
        return peer

    def _answered(self, peer: "Socket | None") -> None:
        if peer is None:
            self._fail(errno.ECONNREFUSED)
            return
        self._peer, self._flow = peer, Flow(self._network, self._machine, peer._machine)
        if self.number < 0:
            self._reset_peer()
        self._changed()

    def _reset_peer(self) -> None:
        if (peer := self._peer) is not None:
            is_open = self._flow is not None and self._machine.boot_id == self.process.boot_id
            flow = self._flow if self._flow and is_open else Flow(self._network, self._machine, peer._machine)
            flow.send(lambda: peer._fail(errno.ECONNRESET))

    def shutdown(self, how: int) -> None:
        if how != socket.SHUT_RD and not self._is_shut:
            self._is_shut = True
            self._transmit(b"")
        if how != socket.SHUT_WR:
            self._is_at_end = True
            self._machine.listeners = {port: it for port, it in self._machine.listeners.items() if it is not self}
        self._changed()

    def _release(self) -> None:
        if self._received:
            self._reset_peer()
        self.shutdown(socket.SHUT_RDWR)
        while self._backlog:
            self._backlog.pop().close()

    @classmethod
    def pair(cls, *_kind: int) -> tuple["Socket", "Socket"]:
        one, other = cls(socket.AF_UNIX), cls(socket.AF_UNIX)
        one._answered(other)
        other._answered(one)
        return one, other

    def pass_to(self, process: "Process") -> "Socket":
        """Return a child's socket for this end of a new pair. Closing this one then has no effect on the pair."""
        inherited, peer, self._peer = Socket(self.family, process=process), self._peer, None
        assert peer is not None
        inherited._answered(peer)
        peer._answered(inherited)
        return inherited

    # Data

    def send(self, data: bytes | memoryview, _flags: int = 0) -> int:
        self._wait_for(self.is_writable)
        if self._is_shut:
            raise os_error(errno.EPIPE)
        data, rng = bytes(data), self._network.rng
        self._unread_bytes += len(data)
        split = rng.randrange(len(data) + 1) if rng.random() < _SPLIT_SHARE else 0
        for part in filter(None, (data[:split], data[split:])):
            self._transmit(part)
        return len(data)

    sendall = send

    def sendmsg(self, parts: Iterable[bytes]) -> int:
        return self.send(b"".join(parts))

    def _transmit(self, data: bytes) -> None:
        if self._flow is not None and self._peer is not None:
            self._flow.send(functools.partial(self._peer._arrived, data), len(data))

    def _arrived(self, data: bytes) -> None:
        if data and self._is_at_end:
            self._reset_peer()
            return
        self.process.kernel.trace.received(self._machine.name, self.process.name, data)
        self._received += data
        self._is_at_end = not data
        self._changed()

    def recv(self, count: int, _flags: int = 0) -> bytes:
        if not self._received or self.number < 0:
            self._wait_for(self.is_readable)
        data = bytes(memoryview(self._received)[:count])
        del self._received[:count]
        if (peer := self._peer) is not None:
            peer._unread_bytes -= len(data)
            if peer._unread_bytes + len(data) >= _WINDOW_BYTES:
                peer._changed()
        return data

    def recv_into(self, buffer: memoryview) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def getaddrinfo(host: str | None, port: int | str | None, *_hints: int, **_named_hints: int) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host or "0.0.0.0", int(port or 0)))]
