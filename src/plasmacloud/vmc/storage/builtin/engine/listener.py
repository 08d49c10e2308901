"""Accepts NBD connections, negotiates TLS and an export, and hands each connection to its export."""

import contextlib
import functools
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc import local_disk_socket
from plasmacloud.vmc.guest_certificates import guest_of
from plasmacloud.vmc.model.drive_load import LOAD_OPTION
from plasmacloud.vmc.model.grants import GRANT_OPTION
from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.builtin.engine.closed_exports import ClosedExports, fail_requests
from plasmacloud.vmc.storage.builtin.engine.connection import Connection
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport, guest_volumes
from plasmacloud.vmc.storage.builtin.engine.routing import (
    HANDSHAKE_S,
    ConnectionPipe,
    Handshake,
    Router,
    relay,
    transfer,
)
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.nbd.client import PULSE
from plasmacloud.vmc.storage.shared.workers import spawn

_HANDSHAKES: Final = 256
"""The limit on connections that have not chosen an export yet, and so may not have authenticated."""
_MAX_OPTIONS: Final = 32
_OPTIONS_PER_EXPORT: Final = 4
"""A client that has listed the exports may go on to ask about each."""
_MAX_OPTION_BYTES: Final = 64 << 10
_LOCAL_RETRY_S: Final = 1.0
_PULSE_BYTES: Final = 64 << 10
_EXPORT_OPTIONS: Final = (wire.OPT_EXPORT_NAME, wire.OPT_INFO, wire.OPT_GO)
_MAIN_OPTIONS: Final = (wire.OPT_LIST, wire.OPT_STORED_FILE, GRANT_OPTION, LOAD_OPTION)
"""The options that only the main process can answer."""
_NO_EXPORT: Final = "the client chose no open export"

log = get_logger("pool")
_Found = tuple[DiskExport, str, Volume]
_Transmission = Callable[[], None]
"""Serves a connection whose handshake has ended."""


class NbdListener:
    """An NBD server. With ``tls``, clients must present a certificate. Raises `ConfigError` if it cannot listen.

    A worker's listener has no ``address``, and gets its connections from the main process.
    """

    def __init__(self, address: Address | None, tls: DiskTls | None = None) -> None:
        self.exports: dict[str, DiskExport] = {}
        self.closed_exports = ClosedExports()
        self.options: dict[int, Callable[[bytes], bytes]] = {}
        """Handlers of private NBD options. Their result is sent as one reply whose type is the option's number."""
        self.router: Router | None = None
        self._tls = tls
        # Without TLS, a name grants access.
        self._lists_exports = tls is not None or (address is not None and is_loopback(address.host))
        self._servers: list[socket.socket] = []
        self._handshakes = threading.BoundedSemaphore(_HANDSHAKES)
        self._channels: set[Channel] = set()
        self._closed = False
        if address is not None:
            self._listen(address)

    def _listen(self, address: Address) -> None:
        try:
            family, _, _, _, place = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
            server = socket.create_server(place, family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise ConfigError(f"cannot serve disks on {address}: {error.strerror or error}") from error
        self._servers.append(server)
        spawn(functools.partial(self._accept, server, None))

    def serve_local_guests(self, host_data_dir: Path, address: str) -> None:
        """Also listen on the `local_disk_socket` for this advertised address, once the host has made its directory."""

        def listen() -> None:
            while not self._closed:
                try:
                    server = local_disk_socket.listen(host_data_dir, address)
                except OSError:  # Meanwhile, guests use the network.
                    time.sleep(_LOCAL_RETRY_S)
                else:
                    log.info("serving this machine's guests on a Unix socket", directory=str(host_data_dir))
                    self._servers.append(server)
                    self._accept(server, host_data_dir)

        spawn(listen)

    def accept_from(self, pipe: ConnectionPipe, *, is_routed: bool) -> None:
        """Accept the connections that another process passes through ``pipe``, and continue their handshakes.

        With ``is_routed``, this process answers the pending option itself instead of passing the connection on.
        """

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    connection, handshake = pipe.receive()
                    self._admit(connection, functools.partial(_resume, handshake), is_routed=is_routed)

        spawn(accept)

    def trust_guests_of(self, authorities: Iterable[str]) -> None:
        """Accept the guest certificates of these CAs, in place of the previous ones."""
        if self._tls is not None:
            self._tls.trust_guests_of(authorities)

    def close(self) -> None:
        """Stop listening, and disconnect all clients."""
        self._closed = True
        for server in self._servers:
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)
        for export in self.exports.values():
            export.cut()
        for channel in self._channels.copy():
            channel.shut_down()

    def _accept(self, server: socket.socket, host_data_dir: Path | None) -> None:
        with server:
            while not self._closed:
                try:
                    connection, _ = server.accept()
                except OSError:
                    time.sleep(0.01)  # closed, or out of descriptors
                    continue
                self._admit(connection, functools.partial(_greet, connection, host_data_dir), is_routed=False)

    def _admit(self, connection: socket.socket, begin: Callable[[Channel], Handshake], *, is_routed: bool) -> None:
        if self._handshakes.acquire(blocking=False):
            spawn(functools.partial(self._serve, connection, begin, is_routed=is_routed))
        else:
            connection.close()

    def _serve(self, connection: socket.socket, begin: Callable[[Channel], Handshake], *, is_routed: bool) -> None:
        channel = None
        try:
            try:
                channel = Channel(connection, HANDSHAKE_S)
                self._channels.add(channel)
                transmission = self._negotiate(channel, begin(channel), is_routed=is_routed)
            finally:
                self._handshakes.release()
            if transmission is not None:
                channel.end_handshake()
                transmission()
        except (OSError, ConfigError) as error:
            log.debug("an NBD connection has ended", problem=str(error))
        finally:
            self._channels.discard(channel)
            (channel or connection).close()

    def _negotiate(self, channel: Channel, handshake: Handshake, *, is_routed: bool) -> _Transmission | None:
        """Return the function that serves the client, or None if another process took over. Raises ``OSError``."""
        while handshake.options_left > 0:
            header = channel.read(wire.OPTION.size)
            magic, option, length = wire.OPTION.unpack(header)
            if magic != wire.OPTION_MAGIC or length > _MAX_OPTION_BYTES:
                break
            data = channel.read(length)
            if not is_routed and (pipe := self._route(handshake, option, data)) is not None:
                handshake.unread = header + data + channel.read(len(channel.peek(0)))
                target = transfer(channel, handshake, pipe)
                if target is not None and handshake.guest is not None:
                    log.info("relaying a guest's TLS connection to another process", vm_uuid=handshake.guest)
                return None if target is None else functools.partial(relay, channel, target)
            handshake.options_left, is_routed = handshake.options_left - 1, False
            if (transmission := self._serve_option(channel, handshake, option, data)) is not None:
                return transmission
        raise ConnectionAbortedError(_NO_EXPORT)

    def _route(self, handshake: Handshake, option: int, data: bytes) -> ConnectionPipe | None:
        """Return the other process that has to answer an option, if any."""
        if self.router is None:
            return None
        if self._tls is not None and not handshake.is_authenticated:
            if option == wire.OPT_ROUTE:
                return self.router.route(data.decode(errors="replace"))
            return self.router.guess() if option == wire.OPT_STARTTLS and handshake.announced is None else None
        if option in _EXPORT_OPTIONS:
            name = _export_name(option, data)
            # If the disk has appeared since it was announced, a retry is better than a permanent relay.
            return None if name == handshake.announced else self.router.route(name)
        return self.router.route("") if option in _MAIN_OPTIONS else None

    def _serve_option(self, channel: Channel, handshake: Handshake, option: int, data: bytes) -> _Transmission | None:
        if option == wire.OPT_ABORT:
            _answer(channel, option, wire.REP_ACK)
            channel.end_tls()
            raise ConnectionAbortedError(_NO_EXPORT)
        if option == wire.OPT_STARTTLS and (data or handshake.is_authenticated):
            _answer(channel, option, wire.ERR_INVALID)
        elif option == wire.OPT_STARTTLS:
            handshake.guest = self._start_tls(channel)
            handshake.is_authenticated = channel.is_encrypted
        elif self._tls is not None and not handshake.is_authenticated:
            if option == wire.OPT_ROUTE:
                handshake.announced = data.decode(errors="replace")
            _refuse(channel, option, wire.ERR_TLS_REQUIRED, b"this server requires TLS")
        elif _is_malformed(option, data):
            _answer(channel, option, wire.ERR_INVALID)
        elif option == wire.OPT_LIST:
            listed = len(self._list(channel, handshake.guest))
            handshake.options_left += _OPTIONS_PER_EXPORT * (listed - handshake.listed)
            handshake.listed = listed
        elif option in _EXPORT_OPTIONS:
            return self._open(channel, handshake, option, _export_name(option, data))
        elif option in self.options and handshake.guest is None:
            _answer(channel, option, option, self.options[option](data))
        else:
            _answer(channel, option, wire.ERR_UNSUPPORTED)
        return None

    def _open(self, channel: Channel, handshake: Handshake, option: int, name: str) -> _Transmission | None:
        find = functools.partial(self._find, name, handshake.guest)
        moved_size = functools.partial(self.closed_exports.moved_size, name, handshake.guest)
        found = self.closed_exports.wait_for(name, find)
        size_bytes = found[2].size_bytes if found else _PULSE_BYTES if name == PULSE else moved_size()
        if size_bytes is None:
            _refuse(channel, option, wire.ERR_UNKNOWN, b"the export is not open")
            return None
        _describe(channel, option, handshake.flags, size_bytes)
        if option == wire.OPT_INFO:
            return None
        if found is not None:
            return Connection(channel, *found).serve
        if name == PULSE:
            return functools.partial(_serve_pulse, channel)
        return functools.partial(fail_requests, channel, lambda: moved_size() is not None and find() is None)

    def _start_tls(self, channel: Channel) -> str | None:
        """Start TLS if this server offers it, and return the VM whose guest certificate the client has presented."""
        _answer(channel, wire.OPT_STARTTLS, wire.ERR_POLICY if self._tls is None else wire.REP_ACK)
        if self._tls is None:
            return None
        channel.start_tls(self._tls.latest())
        assert channel.peer_certificate is not None, "the context requires a certificate"
        return guest_of(channel.peer_certificate)

    def _list(self, channel: Channel, guest: str | None) -> list[str]:
        """Send and return the names of the guests' volumes that the client may open."""
        volumes = guest_volumes(self.exports.copy().values()) | (self.router.guest_exports() if self.router else {})
        names = sorted(name for name, owner in volumes.items() if self._lists_exports and guest in (None, owner))
        for name in map(str.encode, names):
            _answer(channel, wire.OPT_LIST, wire.REP_SERVER, len(name).to_bytes(4) + name)
        _answer(channel, wire.OPT_LIST, wire.REP_ACK)
        return names

    def _find(self, name: str, guest: str | None) -> _Found | None:
        """Look up a volume by its NBD name. A client with a ``guest`` certificate finds only its own VM's."""
        root, _, volume_name = (name, "", "") if name in self.exports else name.rpartition(".")
        export = self.exports.get(root)
        if export is None or export.closed or guest not in (None, export.guest):
            return None
        volume = export.find(volume_name)
        return None if volume is None else (export, volume_name, volume)


def _greet(connection: socket.socket, host_data_dir: Path | None, channel: Channel) -> Handshake:
    guest = local_disk_socket.guest_of_connection(host_data_dir, connection) if host_data_dir else None
    channel.send(wire.GREETING.pack(wire.SERVER_MAGIC, wire.OPTION_MAGIC, wire.FIXED_NEWSTYLE | wire.NO_ZEROES))
    flags = int.from_bytes(channel.read(4))
    if flags & ~(wire.FIXED_NEWSTYLE | wire.NO_ZEROES):
        raise ConnectionAbortedError("the client sent unknown flags")
    return Handshake(
        number=channel.number, options_left=_MAX_OPTIONS, flags=flags, is_authenticated=bool(guest), guest=guest
    )


def _resume(handshake: Handshake, channel: Channel) -> Handshake:
    channel.number = handshake.number
    channel.preload(handshake.unread)
    return handshake


def _export_name(option: int, data: bytes) -> str:
    return (data if option == wire.OPT_EXPORT_NAME else data[4 : 4 + int.from_bytes(data[:4])]).decode(errors="replace")


def _refuse(channel: Channel, option: int, error: int, message: bytes) -> None:
    if option == wire.OPT_EXPORT_NAME:  # The protocol has no error reply for this option.
        raise ConnectionAbortedError(_NO_EXPORT)
    _answer(channel, option, error, message)


def _is_malformed(option: int, data: bytes) -> bool:
    if option not in (wire.OPT_INFO, wire.OPT_GO):
        return option == wire.OPT_LIST and bool(data)
    requests = data[4 + int.from_bytes(data[:4]) :]
    return len(requests) != 2 + 2 * int.from_bytes(requests[:2])


def _describe(channel: Channel, option: int, client_flags: int, size_bytes: int) -> None:
    export = struct.pack(">QH", size_bytes, wire.TRANSMISSION_FLAGS)
    if option == wire.OPT_EXPORT_NAME:
        channel.send(export, b"" if client_flags & wire.NO_ZEROES else bytes(124))
        return
    facts = {wire.INFO_EXPORT: export, wire.INFO_BLOCK_SIZE: struct.pack(">III", 1, 4096, wire.MAX_PAYLOAD_BYTES)}
    for kind, fact in facts.items():
        _answer(channel, option, wire.REP_INFO, kind.to_bytes(2) + fact)
    _answer(channel, option, wire.REP_ACK)


def _answer(channel: Channel, option: int, kind: int, data: bytes = b"") -> None:
    channel.send(wire.OPTION_REPLY.pack(wire.OPTION_REPLY_MAGIC, option, kind, len(data)), data)


def _serve_pulse(channel: Channel) -> None:
    """Answer reads with zeros and discard writes, which tests the network and the server without touching a disk."""
    while True:
        magic, _, command, handle, _, length = wire.REQUEST.unpack(channel.read(wire.REQUEST.size))
        if magic != wire.REQUEST_MAGIC or command not in (wire.READ, wire.WRITE) or length > _PULSE_BYTES:
            return
        if command == wire.WRITE:
            channel.read(length)
        channel.send(wire.REPLY.pack(wire.REPLY_MAGIC, 0, handle), bytes(length if command == wire.READ else 0))
