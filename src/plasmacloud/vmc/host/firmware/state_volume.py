"""A blocking client for a small volume, which follows the volume to other servers and never gives up.

QEMU cannot retry a write to its flash memory, and swtpm fails permanently after one failed write. So both write through
this client, which returns only when the storage server has acknowledged, or the guest has ended.
"""

import contextlib
import select
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.vmc.model.storage_records import volume_export_name
from plasmacloud.vmc.storage.shared.nbd import handshake, wire

if TYPE_CHECKING:
    from plasmacloud.vmc.host.firmware.rbd_state_volume import RbdStateVolume

_CONNECT_S: Final = 3.0
_KEEPALIVE_S: Final = 5
_CHECK_EVERY_S: Final = 0.2

T = TypeVar("T")


class CephLocation(msgspec.Struct, frozen=True):
    """A generation of a disk in the Ceph pool whose files are in ``directory``."""

    directory: str
    disk: str
    generation: int


class Location(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a guest's volumes are exported. The agent keeps this in a file."""

    address: str
    export: str
    tls: bool
    ceph: CephLocation | None = None


class GuestEnded(Exception):
    """QEMU has closed its connection."""


def receive(connection: socket.socket, count: int, waiting: Callable[[], None] | None = None) -> bytes:
    """Read exactly ``count`` bytes. After each timeout, call ``waiting`` and continue. Raises `OSError`."""
    data = bytearray()
    while len(data) < count:
        try:
            part = connection.recv(count - len(data))
        except TimeoutError:
            if waiting is None:
                raise
            waiting()
            continue
        if not part:
            raise ConnectionError("the connection was closed")
        data += part
    return bytes(data)


class StateVolume:
    """One volume. Its methods raise `GuestEnded` if they are still waiting when the socket ``guest`` is closed."""

    def __init__(self, name: str, location_file: Path, tls: TlsFiles, guest: socket.socket) -> None:
        self._name = name
        self._location_file = location_file
        self._tls = tls
        self._guest = select.poll()
        self._guest.register(guest, select.POLLRDHUP)
        self._connection: socket.socket | None = None
        self._rbd: RbdStateVolume | None = None  # replaces the NBD connection
        self._is_connected = False
        self._location = b""  # the content of the file when the connection was made

    @property
    def is_exported(self) -> bool:
        """Whether the guest has its volumes. A migration target gets them when it takes over."""
        return self._location_file.exists()

    def persistently(self, work: Callable[[bool], T]) -> T:
        """Repeat ``work`` until it succeeds. Its argument says whether the connection is new."""
        while True:
            try:
                new = not self._is_connected
                if new:
                    self._connect()
                    self._is_connected = True
                return work(new)
            except (OSError, PlasmaError):
                if self._connection is not None:
                    self._connection.close()
                self._connection, self._is_connected = None, False
                self._check_guest()
                time.sleep(_CHECK_EVERY_S)

    def read(self, offset: int, count: int) -> bytes:
        """Read from the volume. Like `write` and `flush`, this is for use inside `persistently`."""
        if self._rbd is not None:
            return self._rbd.read(offset, count)
        return receive(self._request(wire.READ, offset, count), count, self._waiting)

    def write(self, offset: int, data: bytes) -> None:
        if self._rbd is not None:
            self._rbd.write(offset, data)
        else:
            self._request(wire.WRITE, offset, len(data), data)

    def flush(self) -> None:
        if self._rbd is not None:
            self._rbd.flush()
        else:
            self._request(wire.FLUSH, 0, 0)

    def _request(self, command: int, offset: int, count: int, data: bytes = b"") -> socket.socket:
        connection = self._connection
        assert connection is not None
        unsent = memoryview(wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, command, 0, offset, count) + data)
        while unsent:
            try:
                unsent = unsent[connection.send(unsent) :]
            except TimeoutError:
                self._waiting()
        _, error, _ = wire.REPLY.unpack(receive(connection, wire.REPLY.size, self._waiting))
        if error:
            raise OSError(error, "the storage server failed the request")
        return connection

    def _waiting(self) -> None:
        """Keep waiting for a slow server, unless another one has taken over."""
        self._check_guest()
        if self._location_file.read_bytes() != self._location:
            raise ConnectionError("the volume has moved")

    def _check_guest(self) -> None:
        if self._guest.poll(0):
            raise GuestEnded

    def _connect(self) -> None:
        self._location = self._location_file.read_bytes()
        location = msgspec.json.decode(self._location, type=Location)
        if (ceph := location.ceph) is None:
            self._connect_nbd(location)
            return
        from plasmacloud.vmc.host.firmware.rbd_state_volume import RbdStateVolume

        self._rbd = self._rbd or RbdStateVolume(Path(ceph.directory), ceph.disk, self._name, self._check_guest)
        self._rbd.open(ceph.generation)

    def _connect_nbd(self, location: Location) -> None:
        server = parse_address(location.address)
        with contextlib.ExitStack() as on_failure:
            connection = on_failure.enter_context(socket.create_connection((server.host, server.port), _CONNECT_S))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):  # The server's reset may get lost.
                connection.setsockopt(socket.IPPROTO_TCP, option, _KEEPALIVE_S)
            name = volume_export_name(location.export, self._name)
            handshake.run(handshake.greet(name, tls=location.tls), partial(receive, connection), connection.sendall)
            if location.tls:
                context = ClientTls(self._tls, protocols=()).context
                connection = on_failure.enter_context(context.wrap_socket(connection, server_hostname=server.host))
            handshake.run(handshake.open_export(name), partial(receive, connection), connection.sendall)
            connection.settimeout(_CHECK_EVERY_S)
            on_failure.pop_all()
        self._connection = connection
