"""The sockets that probe a path: ARP for the next hops on an uplink, and pings for the other ends of the tunnels.

Both are answered by the other side's kernel or hardware, so they need no open port and no running service.
"""

import asyncio
import contextlib
import ctypes
import secrets
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Final

from plasmacloud.common.network_model.nics import derived_mac
from plasmacloud.prismnet.conntrack import checksum

_ARP: Final = struct.Struct("!6s6s8sH6s4s6s4s")
_ARP_FOR_IPV4: Final = bytes.fromhex("0806 0001 0800 06 04")
_REQUEST, _REPLY = 1, 2
_ONLY_ARP: Final = struct.pack("HBBI" * 4, *(0x28, 0, 0, 12), *(0x15, 0, 1, 0x0806), *(6, 0, 0, 64), *(6, 0, 0, 0))
"""Classic BPF: load the EtherType, compare it, and accept or drop the frame."""
_ETH_P_ALL, _SO_ATTACH_FILTER, _SOL_PACKET, _PACKET_IGNORE_OUTGOING, _IP_FREEBIND = 3, 26, 263, 23, 15
_OVN_MAC: Final = bytes.fromhex(derived_mac("0.0.0.0").replace(":", ""))[:2]
_RESERVED_SENDER: Final = socket.inet_aton("169.254.0.1")
_QUIET_ROUNDS: Final = 4


class ProbeSocket(ABC):
    """A socket that collects the addresses that answer. Creating one raises `OSError`."""

    def __init__(self, family: int, protocol: int) -> None:
        self._socket = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
        self._answered: set[str] = set()
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._read)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket.fileno())
        self._socket.close()

    def probe(self, targets: Collection[str], *, works_elsewhere: bool) -> None:
        """Begin a round. A local error, such as an interface that is down, is a loss like any other."""
        for target in targets:
            with contextlib.suppress(OSError):
                self._send(target, works_elsewhere=works_elsewhere)
        self._answered = set()

    def responder(self, targets: Collection[str]) -> str:
        """Return one of the targets that has answered since the round began, or ""."""
        self._read()
        return min(self._answered.intersection(targets), default="")

    def _read(self) -> None:
        with contextlib.suppress(OSError):
            for _ in range(100):
                self._receive(self._socket.recv(128))

    @abstractmethod
    def _send(self, target: str, *, works_elsewhere: bool) -> None: ...

    @abstractmethod
    def _receive(self, data: bytes) -> None: ...


class ArpSocket(ProbeSocket):
    """Probes through an interface that has no address. It sees frames before Open vSwitch takes them.

    The usual probe has the sender 0.0.0.0 (RFC 5227). A router that is just claiming its address would take that for a
    conflict, so one that has fallen silent is asked from a reserved link-local address until it is heard again.
    """

    def __init__(self, interface: str) -> None:
        super().__init__(socket.AF_PACKET, 0)
        self._interface = interface
        self._macs: dict[str, bytes] = {}
        self._quiet: dict[str, int] = {}
        program = ctypes.create_string_buffer(_ONLY_ARP)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 4, ctypes.addressof(program)))
        self._socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)

    def _send(self, target: str, *, works_elsewhere: bool) -> None:
        self._socket.bind((self._interface, _ETH_P_ALL))  # This follows an interface that was recreated.
        own, quiet = self._socket.getsockname()[4], self._quiet.get(target, 0)
        self._quiet[target] = quiet + 1
        sender = bytes(4) if works_elsewhere or quiet < _QUIET_ROUNDS else _RESERVED_SENDER
        to = self._macs[target] if target in self._answered else b"\xff" * 6
        self._socket.send(_ARP.pack(to, own, _ARP_FOR_IPV4, _REQUEST, own, sender, bytes(6), socket.inet_aton(target)))

    def _receive(self, data: bytes) -> None:
        to, source, kind, operation, _, sender, _, _ = _ARP.unpack_from(data.ljust(_ARP.size, b"\0"))
        # One of our own routers answers every host except its gateway, which says nothing about the uplink.
        if kind == _ARP_FOR_IPV4 and (hop := socket.inet_ntoa(sender)) in self._quiet and source[:2] != _OVN_MAC:
            self._quiet[hop] = 0
            if operation == _REPLY and to == self._socket.getsockname()[4]:
                self._macs[hop] = source
                self._answered.add(hop)


class PingSocket(ProbeSocket):
    """Sends ICMP echo requests from an address, which need not be configured yet."""

    def __init__(self, address: str) -> None:
        super().__init__(socket.AF_INET, socket.IPPROTO_ICMP)
        self._token = secrets.token_bytes(12)
        self._socket.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        self._socket.bind((address, 0))

    def _send(self, target: str, *, works_elsewhere: bool) -> None:
        self._socket.sendto(b"\x08\0" + checksum(b"\x08\0" + self._token) + self._token, (target, 0))

    def _receive(self, data: bytes) -> None:
        if data[20:21] == b"\0" and data[24:] == self._token:
            self._answered.add(socket.inet_ntoa(data[12:16]))
