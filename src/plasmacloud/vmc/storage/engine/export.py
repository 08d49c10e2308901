"""An NBD export of a disk, and the connections that carry its requests."""

import collections
import contextlib
import errno
import functools
import threading
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.vmc.storage.engine import wire
from plasmacloud.vmc.storage.engine.channel import Channel
from plasmacloud.vmc.storage.engine.group import VolumeGroup, error_code
from plasmacloud.vmc.storage.engine.volume import Volume
from plasmacloud.vmc.storage.engine.workers import spawn

_IN_FLIGHT: Final = 64
"""The limit on the requests of one connection that occupy a thread. QEMU sends at most 16."""
_DISCONNECT_S: Final = 600.0
_POLL_S: Final = 0.005


class DiskExport:
    """The export of one generation to a host. Its volumes are NBD exports whose names begin with ``name``.

    With ``write_through``, every write is synced before it is acknowledged. ``guest`` is the UUID of the VM whose QEMU
    may open the export; otherwise only machines may.
    """

    def __init__(
        self,
        name: str,
        group: VolumeGroup,
        *,
        write_through: bool = False,
        description: str = "",
        guest: str | None = None,
    ) -> None:
        self.name = name
        self.guest = guest
        self.group = group
        self.write_through = write_through
        self.description = description
        self.closed = False
        self.connections: set[Connection] = set()
        self._writers: dict[str, Connection] = {}  # by volume: the newest connection that has written
        self._choosing_writer = threading.Lock()

    def admit_writer(self, connection: "Connection") -> None:
        """Before a connection's first write, cut either it or the previous writer, whichever is older.

        A guest that reconnects repeats its unanswered writes and continues. The originals may still be queued on the
        old connection, and must not undo later writes. Replication links are ordered by `wire.Resize` instead.
        """
        if self.guest is not None:
            with self._choosing_writer:
                previous = self._writers.get(connection.name, connection)
                older, self._writers[connection.name] = sorted((previous, connection), key=lambda each: each.number)
                if previous is not connection:
                    older.cut()

    def find(self, volume: str) -> Volume | None:
        """Return the volume that a client asks for. Raises ``OSError``."""
        return self.group.volumes.get(volume)

    def control(self, connection: "Connection", payload: bytes) -> Callable[[], object]:
        """Begin a control message, and return the rest of its work, which runs in another thread."""
        raise ConnectionError("hosts may not send control messages")

    def query(self, connection: "Connection", payload: bytes) -> Callable[[], object]:
        """Return the work that answers a primary's query, which runs in another thread."""
        raise ConnectionError("hosts may not send queries")

    def has_space_for(self, volume: Volume, offset: int, length: int) -> bool:
        """Return whether a write may take the space that it needs. A guest may use all of it."""
        return True

    def failed(self, connection: "Connection") -> None:
        """React to a failed write. A guest has been told, and will repeat it."""

    def cut(self) -> None:
        """Disconnect all clients, so that no reply reaches them and no write begins. This does not block.

        A write that has begun may still be applied until `VolumeGroup.barrier` returns.
        """
        self.closed = True
        for connection in self.connections.copy():
            connection.cut()
        if self.guest is not None:
            self.group.on_fence()


class Connection:
    """One client of a volume. Its thread applies writes in their order, and hands slow requests to other threads."""

    def __init__(self, channel: Channel, export: DiskExport, name: str, volume: Volume) -> None:
        self.name = name
        self.volume = volume
        self.number = channel.number
        self._has_written = False
        self._channel = channel
        self._export = export
        self._group = export.group
        self._is_cut = False
        self._connected_at = time.monotonic()
        self._turns = threading.Semaphore(_IN_FLIGHT)
        self._unanswered = collections.deque[None]()  # one item for each request; a counter would need a lock

    @property
    def closed(self) -> bool:
        return self._is_cut or self._export.closed

    def cut(self) -> None:
        self._is_cut = True
        self._channel.shut_down()

    def serve(self) -> None:
        """Serve requests until the client leaves. Raises ``OSError``."""
        self._export.connections.add(self)
        try:
            while not self.closed and self._serve_one():
                pass
        finally:
            self._export.connections.discard(self)

    def _serve_one(self) -> bool:
        magic, flags, command, handle, offset, length = wire.REQUEST.unpack(self._channel.read(wire.REQUEST.size))
        has_payload = command in (wire.WRITE, wire.CONTROL, wire.QUERY)
        too_long = length > wire.MAX_PAYLOAD_BYTES and (has_payload or command == wire.READ)
        if magic != wire.REQUEST_MAGIC or too_long:
            return False
        if command == wire.DISCONNECT:
            self._disconnect()
            return False
        self._unanswered.append(None)
        data = self._channel.read(length) if has_payload else None
        if command == wire.CONTROL:
            self._in_thread(self._control, handle, self._export.control(self, data or b""))
        elif command == wire.QUERY:
            self._in_thread(self._control, handle, self._export.query(self, data or b""))
        elif command == wire.FLUSH:
            self._take_turn()
            self._group.flush(self.volume, functools.partial(self._end_turn, handle))
        elif command not in (wire.READ, wire.WRITE, wire.TRIM, wire.WRITE_ZEROES):
            self._reply(handle, errno.EINVAL)
        elif not length or offset + length > self.volume.size_bytes:
            is_write = length and command in (wire.WRITE, wire.WRITE_ZEROES)
            self._refuse(handle, errno.ENOSPC if is_write else errno.EINVAL)
        elif command != wire.READ:
            fua = bool(flags & wire.FUA) or self._export.write_through
            allocate = command == wire.WRITE_ZEROES and bool(flags & wire.NO_HOLE)
            self._write(handle, offset, length, data, fua=fua, allocate=allocate)
        elif any(link.may_differ(self._connected_at) for link in self._group.links(self.volume)):
            self._in_thread(self._group.read_replicated, handle, self, self.volume, offset, length)
        elif (cached := self.volume.read_cached(offset, length)) is not None:
            self._reply(handle, 0, cached)
        else:
            self._in_thread(self._read, handle, offset, length)
        return True

    def _disconnect(self) -> None:
        """Answer all outstanding requests, as the protocol requires before the connection is closed."""
        deadline = time.monotonic() + _DISCONNECT_S
        while self._unanswered and not self.closed and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        if not self._unanswered:
            self._channel.end_tls()

    def _refuse(self, handle: int, error: int) -> None:
        self._reply(handle, error)
        self._export.failed(self)

    def _write(self, handle: int, offset: int, length: int, data: bytes | None, *, fua: bool, allocate: bool) -> None:
        if (data or allocate) and not self._export.has_space_for(self.volume, offset, length):
            self._refuse(handle, errno.ENOSPC)
            return
        if not self._has_written:
            self._has_written = True
            self._export.admit_writer(self)
        if fua:
            self._take_turn()
        reply = functools.partial(self._end_turn if fua else self._reply, handle)
        if self._group.write(self, self.volume, offset, length, data, reply, fua=fua, allocate=allocate):
            self._export.failed(self)

    def _read(self, offset: int, length: int) -> bytes:
        return self.volume.read(offset, length)

    def _control(self, rest: Callable[[], object]) -> bytes:
        data = wire.encode(rest())
        return len(data).to_bytes(4) + data

    def _in_thread(self, work: Callable[..., bytes], handle: int, *arguments: object) -> None:
        def run() -> None:
            error, data = errno.EIO, b""
            try:
                error, data = 0, work(*arguments)
            except OSError as problem:
                error = error_code(problem)
            finally:
                self._end_turn(handle, error, data)

        self._take_turn()
        spawn(run)

    def _take_turn(self) -> None:
        while not self._turns.acquire(timeout=1.0):
            if self.closed:
                raise ConnectionAbortedError("the export is closed")

    def _end_turn(self, handle: int, error: int, data: bytes = b"") -> None:
        self._reply(handle, error, data)
        self._turns.release()

    def _reply(self, handle: int, error: int, data: bytes | bytearray = b"") -> None:
        with contextlib.suppress(OSError):  # The connection's thread notices that the client has gone.
            self._channel.send(wire.REPLY.pack(wire.REPLY_MAGIC, error, handle), data)
        self._unanswered.pop()
