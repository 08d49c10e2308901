"""Moves an NBD connection, during its handshake, to the process that has its export.

An unencrypted connection is passed as a descriptor. A TLS session cannot leave its process, and NBD names the export
only after TLS has begun. Storage servers and hosts therefore name it beforehand with `wire.OPT_ROUTE`. For QEMU the
server guesses, and after a wrong guess the process with the session relays the plaintext.

The guess is often wrong when several remote guests connect at once, as after a failover of their storage server. A
relayed connection costs more CPU time, and breaks if either worker fails. It lasts until the guest connects again, for
example after a migration. The Unix socket of a local guest is never relayed.
"""

import contextlib
import errno
import socket
from collections.abc import Container
from typing import Final, Protocol

import msgspec

from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.shared.workers import spawn

_PACKET_BYTES: Final = 128 << 10
HANDSHAKE_S: Final = 10.0
"""The timeout of each step of a client's handshake, including its move to another process."""


class Handshake(msgspec.Struct, kw_only=True):
    """What has been negotiated on a connection so far."""

    number: int
    """The `Channel.number` from the accepting process, which orders the connections of a guest."""
    options_left: int
    listed: int = 0
    """The number of exports that were listed, each of which allows a few more options."""
    flags: int = 0
    is_authenticated: bool = False
    guest: str | None = None
    """The VM to whose exports the client is restricted."""
    announced: str | None = None
    """The export that `wire.OPT_ROUTE` has named."""
    unread: bytes = b""


class ConnectionPipe:
    """One end of a ``SOCK_SEQPACKET`` pair that carries connections. Any thread may send. Methods raise ``OSError``."""

    def __init__(self, end: socket.socket) -> None:
        self._socket = end
        end.settimeout(HANDSHAKE_S)

    def send(self, connection: socket.socket, handshake: Handshake) -> None:
        if len(packet := msgspec.msgpack.encode(handshake)) > _PACKET_BYTES:
            raise OSError(errno.EMSGSIZE, "the client has sent too much during the handshake")
        socket.send_fds(self._socket, [packet], [connection.fileno()])

    def receive(self) -> tuple[socket.socket, Handshake]:
        """Wait for a connection for as long as the other process lives."""
        while True:
            with contextlib.suppress(TimeoutError):
                packet, descriptors, _, _ = socket.recv_fds(self._socket, _PACKET_BYTES, 1)
                if not packet:
                    raise ConnectionResetError("the other process has ended")
                if descriptors:  # Otherwise this process is out of descriptors, and the kernel has closed it.
                    return socket.socket(fileno=descriptors[0]), msgspec.msgpack.decode(packet, type=Handshake)

    def __del__(self) -> None:
        self._socket.close()  # Closing it any earlier would let a sending thread use a reused descriptor.


class Router(Protocol):
    """Knows the other processes of a server. Any thread may call it, and None stands for this process."""

    def route(self, export: str) -> ConnectionPipe | None:
        """Return the process that is responsible for an export. The main process answers for all unknown names."""

    def guess(self) -> ConnectionPipe | None:
        """Return the process that should begin TLS with a client that has not named its export."""

    def guest_exports(self) -> dict[str, str]:
        """Return the volumes that other processes export to guests, each with the UUID of its VM."""


def disk_of(export: str, disks: Container[str]) -> str:
    """Return which of the ``disks`` an export's name refers to, or an empty string."""
    return next((name for suffixes in (1, 2) if (name := export.rsplit(".", suffixes)[0]) in disks), "")


def transfer(channel: Channel, handshake: Handshake, pipe: ConnectionPipe) -> Channel | None:
    """Let another process continue a handshake. With TLS, return the channel that the caller must `relay` to."""
    if not channel.is_encrypted:
        with channel.detach() as connection:
            pipe.send(connection, handshake)
        return None
    ours, theirs = socket.socketpair()
    with ours, theirs:
        pipe.send(theirs, handshake)
        return Channel(ours.dup(), HANDSHAKE_S)


def relay(client: Channel, server: Channel) -> None:
    """Copy data in both directions until either side closes. The server sees an ordinary connection."""

    def copy_replies() -> None:
        _copy(server, client)
        server.close()
        with contextlib.suppress(OSError):
            client.end_tls()
        client.shut_down()

    server.end_handshake()
    spawn(copy_replies)
    _copy(client, server)
    server.shut_down()


def _copy(source: Channel, target: Channel) -> None:
    with contextlib.suppress(OSError):
        while True:
            data = source.peek(1)
            target.send(data)
            source.consume(len(data))
