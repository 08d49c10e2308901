"""The UDP socket of one network, and the format of the probes."""

import contextlib
import socket
import struct
from typing import Final, NamedTuple

ANSWER, LARGE, URGENT, INVALID_CERTIFICATE = 1, 2, 4, 8
_MAGIC: Final = b"PLK1"
_FORMAT: Final = struct.Struct("!4sB8sQ")
_IP_MTU_DISCOVER, _IP_MTU, _IP_FREEBIND, _IPV6_MTU_DISCOVER, _IPV6_MTU, _PMTUDISC_DO = 10, 14, 15, 23, 24, 2
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_BUFFER_BYTES: Final = 4 << 20
"""Packets that wait for the ARP replies of dead peers count against the buffer, and must not displace the others."""
_MAX_MTU: Final = 65535


class Packet(NamedTuple):
    """A probe or its answer. The answer repeats the sender's random ``token`` and the round, but not the padding."""

    flags: int
    token: bytes
    round: int


class ProbeSocket:
    """A socket that never fragments or blocks. With ``on_link``, it bypasses routers. Raises `OSError`."""

    def __init__(self, address: str, port: int, *, on_link: bool) -> None:
        self._address, self._port, self._is_v6 = address, port, ":" in address
        self._level = socket.IPPROTO_IPV6 if self._is_v6 else socket.IPPROTO_IP
        self._socket = socket.socket(socket.AF_INET6 if self._is_v6 else socket.AF_INET, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._socket.setsockopt(self._level, _IPV6_MTU_DISCOVER if self._is_v6 else _IP_MTU_DISCOVER, _PMTUDISC_DO)
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # The interface may be missing at boot.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, on_link)
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF, _SO_SNDBUFFORCE, _SO_RCVBUFFORCE):
                with contextlib.suppress(PermissionError):
                    self._socket.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
            self._socket.bind((address, port))
        except OSError:
            self.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def send(self, packet: Packet, address: str) -> None:
        """Send a small packet. A local error, such as an interface that is down, is a loss like any other."""
        with contextlib.suppress(OSError):
            self._socket.sendto(_FORMAT.pack(_MAGIC, *packet), (address, self._port))

    def send_large(self, packet: Packet, address: str) -> int:
        """Send a packet as large as the kernel's path MTU, which TCP also uses. Return its size, or 0 on error."""
        try:
            with socket.socket(self._socket.family, socket.SOCK_DGRAM) as route:
                route.bind((self._address, 0))
                route.connect((address, self._port))
                mtu = min(_MAX_MTU, route.getsockopt(self._level, _IPV6_MTU if self._is_v6 else _IP_MTU))
            header_bytes = 48 if self._is_v6 else 28
            self._socket.sendto(_FORMAT.pack(_MAGIC, *packet).ljust(mtu - header_bytes, b"\0"), (address, self._port))
        except OSError:
            return 0
        return mtu

    def receive(self) -> tuple[Packet, str] | None:
        """Return the next packet and its sender's address, or None if there is none or it is not a probe."""
        try:
            data, sender = self._socket.recvfrom(_FORMAT.size)
            magic, *fields = _FORMAT.unpack(data)
        except (OSError, struct.error):
            return None
        return (Packet(*fields), sender[0]) if magic == _MAGIC else None
