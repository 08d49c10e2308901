"""Accepts NBD connections, negotiates TLS and an export, and hands each connection to its export."""

import contextlib
import functools
import itertools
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
from plasmacloud.vmc.model.storage_records import volume_export_name
from plasmacloud.vmc.storage.engine import wire
from plasmacloud.vmc.storage.engine.channel import Channel
from plasmacloud.vmc.storage.engine.connection import Connection
from plasmacloud.vmc.storage.engine.export import DiskExport
from plasmacloud.vmc.storage.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.engine.volume import Volume
from plasmacloud.vmc.storage.engine.workers import spawn
from plasmacloud.vmc.storage.nbd import PULSE

_HANDSHAKE_S: Final = 10.0
_HANDSHAKES: Final = 256
"""The limit on connections that have not chosen an export yet, and so may not have authenticated."""
_MAX_OPTIONS: Final = 32
_OPTIONS_PER_EXPORT: Final = 4
"""A client that has listed the exports may go on to ask about each."""
_MAX_OPTION_BYTES: Final = 64 << 10
_LOCAL_RETRY_S: Final = 1.0
_PULSE_BYTES: Final = 64 << 10

log = get_logger("pool")
_Found = tuple[DiskExport, str, Volume]


class NbdListener:
    """An NBD server. With ``tls``, clients must present a certificate. Raises `ConfigError` if it cannot listen."""

    def __init__(self, address: Address, tls: DiskTls | None = None) -> None:
        self.exports: dict[str, DiskExport] = {}
        self.options: dict[int, Callable[[bytes], bytes]] = {}
        """Handlers of private NBD options. Their result is sent as one reply whose type is the option's number."""
        self._tls = tls
        self._lists_exports = tls is not None or is_loopback(address.host)  # Without TLS, a name grants access.
        self._handshakes = threading.BoundedSemaphore(_HANDSHAKES)
        self._channels: set[Channel] = set()
        self._closed = False
        try:
            family, _, _, _, place = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
            server = socket.create_server(place, family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise ConfigError(f"cannot serve disks on {address}: {error.strerror or error}") from error
        self._servers = [server]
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
                if self._handshakes.acquire(blocking=False):
                    spawn(functools.partial(self._serve, connection, host_data_dir))
                else:
                    connection.close()

    def _serve(self, connection: socket.socket, host_data_dir: Path | None) -> None:
        channel = None
        try:
            try:
                channel = Channel(connection, _HANDSHAKE_S)
                self._channels.add(channel)
                guest = local_disk_socket.guest_of_connection(host_data_dir, connection) if host_data_dir else None
                found = self._negotiate(channel, guest)
            finally:
                self._handshakes.release()
            channel.end_handshake()
            if found is None:
                _serve_pulse(channel)
            else:
                Connection(channel, *found).serve()
        except (OSError, ConfigError) as error:
            log.debug("an NBD connection has ended", problem=str(error))
        finally:
            self._channels.discard(channel)
            (channel or connection).close()

    def _negotiate(self, channel: Channel, local_guest: str | None) -> _Found | None:
        """Return the volume that the client has chosen, or None for `PULSE`. Raises ``OSError``."""
        channel.send(wire.GREETING.pack(wire.SERVER_MAGIC, wire.OPTION_MAGIC, wire.FIXED_NEWSTYLE | wire.NO_ZEROES))
        flags = int.from_bytes(channel.read(4))
        if flags & ~(wire.FIXED_NEWSTYLE | wire.NO_ZEROES):
            raise ConnectionAbortedError("the client sent unknown flags")
        guest = local_guest
        listed: list[str] = []
        for count in itertools.count():
            if count >= _MAX_OPTIONS + _OPTIONS_PER_EXPORT * len(listed):
                break
            magic, option, length = wire.OPTION.unpack(channel.read(wire.OPTION.size))
            if magic != wire.OPTION_MAGIC or length > _MAX_OPTION_BYTES:
                break
            data = channel.read(length)
            if option == wire.OPT_ABORT:
                _answer(channel, option, wire.REP_ACK)
                channel.end_tls()
                break
            if option == wire.OPT_STARTTLS and (data or channel.is_encrypted or local_guest):
                _answer(channel, option, wire.ERR_INVALID)
            elif option == wire.OPT_STARTTLS:
                guest = self._start_tls(channel)
            elif self._tls is not None and not (channel.is_encrypted or local_guest):
                if option == wire.OPT_EXPORT_NAME:
                    break
                _answer(channel, option, wire.ERR_TLS_REQUIRED, b"this server requires TLS")
            elif _is_malformed(option, data):
                _answer(channel, option, wire.ERR_INVALID)
            elif option == wire.OPT_LIST:
                listed = self._list(channel, guest)
            elif option in (wire.OPT_EXPORT_NAME, wire.OPT_INFO, wire.OPT_GO):
                name = data if option == wire.OPT_EXPORT_NAME else data[4 : 4 + int.from_bytes(data[:4])]
                found = self._find(name.decode(errors="replace"), guest)
                if found is None and name != PULSE.encode():
                    if option == wire.OPT_EXPORT_NAME:
                        break
                    _answer(channel, option, wire.ERR_UNKNOWN, b"the export is not open")
                    continue
                _describe(channel, option, flags, found)
                if option != wire.OPT_INFO:
                    return found
            elif option in self.options and guest is None:
                _answer(channel, option, option, self.options[option](data))
            else:
                _answer(channel, option, wire.REP_ACK if option == wire.OPT_QUERIES else wire.ERR_UNSUPPORTED)
        raise ConnectionAbortedError("the client chose no open export")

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
        names = sorted(
            volume_export_name(export.name, volume)
            for export in self.exports.copy().values()
            if self._lists_exports and export.guest is not None and not export.closed and guest in (None, export.guest)
            for volume in export.group.volumes
        )
        for name in map(str.encode, names):
            _answer(channel, wire.OPT_LIST, wire.REP_SERVER, len(name).to_bytes(4) + name)
        _answer(channel, wire.OPT_LIST, wire.REP_ACK)
        return names

    def _find(self, name: str, guest: str | None) -> _Found | None:
        """Look up a volume. To the QEMU of the VM ``guest``, the exports of other VMs and of replicas do not exist."""
        root, _, volume_name = (name, "", "") if name in self.exports else name.rpartition(".")
        export = self.exports.get(root)
        if export is None or export.closed or guest not in (None, export.guest):
            return None
        volume = export.find(volume_name)
        return None if volume is None else (export, volume_name, volume)


def _is_malformed(option: int, data: bytes) -> bool:
    if option not in (wire.OPT_INFO, wire.OPT_GO):
        return option == wire.OPT_LIST and bool(data)
    requests = data[4 + int.from_bytes(data[:4]) :]
    return len(requests) != 2 + 2 * int.from_bytes(requests[:2])


def _describe(channel: Channel, option: int, client_flags: int, found: _Found | None) -> None:
    export = struct.pack(">QH", _PULSE_BYTES if found is None else found[2].size_bytes, wire.TRANSMISSION_FLAGS)
    if option == wire.OPT_EXPORT_NAME:
        channel.send(export, b"" if client_flags & wire.NO_ZEROES else bytes(124))
        return
    facts = {wire.INFO_EXPORT: export, wire.INFO_BLOCK_SIZE: struct.pack(">III", 1, 4096, wire.MAX_PAYLOAD_BYTES)}
    if found is not None and found[0].description:
        facts[wire.INFO_DESCRIPTION] = found[0].description.encode()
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
