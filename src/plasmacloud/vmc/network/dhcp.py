"""A stateless DHCP server (RFC 2131, 2132) for VM networks.

Each switch answers its own guests, with the address from `plasmacloud.vmc.model.guest_addresses`. On a network with
its own subnet, the address comes from the VM's record instead. No router or DNS server is offered, since there is none.
"""

import ipaddress
import struct
from collections.abc import Iterator
from typing import Final

import msgspec

from plasmacloud.vmc.model.guest_addresses import SERVER, address_of

SERVER_MAC: Final = b"\x02\x00\x00\xff\xff\xfe"
_FOR_EVER: Final = b"\xff\xff\xff\xff"
_EVERYBODY: Final = b"\xff" * 6

_CLIENT_PORT, _SERVER_PORT = 68, 67
_UDP: Final = 17
_REQUEST, _REPLY = 1, 2
_COOKIE: Final = b"\x63\x82\x53\x63"
_DISCOVER, _OFFER, _ASK, _ACK, _NAK = 1, 2, 3, 5, 6
_NETMASK_OPTION, _WANTED, _LEASE, _TYPE, _SERVER_ID, _END = 1, 50, 51, 53, 54, 255

_IP = struct.Struct("!BBHHHBBH4s4s")
_UDP_HEAD = struct.Struct("!HHHH")
_MESSAGE = struct.Struct("!BBBBIHH4s4s4s4s16s64s128s4s")


class Answer(msgspec.Struct, frozen=True):
    """A DHCP reply. ``at_once`` means that the guest chose this server; otherwise another may answer first."""

    frame: bytes
    at_once: bool


def is_from_server(frame: bytes) -> bool:
    found = _udp(frame)
    return found is not None and found[0] == _SERVER_PORT


def server_of(address: str) -> ipaddress.IPv4Interface:
    """Return the DHCP server's address and netmask for a guest's `NicLink.address`."""
    if not address:
        return ipaddress.IPv4Interface((SERVER, 8))
    network = ipaddress.IPv4Interface(address).network
    return ipaddress.IPv4Interface((network[1], network.prefixlen))


def answer(frame: bytes, given: str = "") -> Answer | None:
    """Return the reply to a guest's frame, or None if it is not a DHCP request for this server.

    ``given`` is the guest's assigned address, if it has one.
    """
    found = _udp(frame)
    if found is None or found[:2] != (_CLIENT_PORT, _SERVER_PORT) or len(found[2]) < _MESSAGE.size:
        return None
    message = _MESSAGE.unpack_from(found[2])
    kind, hardware, size, number, has, mac, cookie = (message[at] for at in (0, 1, 2, 4, 7, 11, 14))
    address, server = ipaddress.IPv4Interface(given).ip if given else address_of(mac[:6]), server_of(given)
    if (kind, hardware, size, cookie, mac[:6]) != (_REQUEST, 1, 6, _COOKIE, frame[6:12]) or address is None:
        return None
    options = dict(_options(found[2][_MESSAGE.size :]))
    chosen = options.get(_SERVER_ID)
    match options.get(_TYPE):
        case b"\x01":
            return Answer(_reply(number, mac, _OFFER, address, server), at_once=False)
        case b"\x03" if chosen in (None, server.packed):
            right = options.get(_WANTED, has) == address.packed
            return Answer(_reply(number, mac, _ACK if right else _NAK, address, server), at_once=chosen is not None)
        case _:
            return None


def _udp(frame: bytes) -> tuple[int, int, bytes] | None:
    """Return (source port, destination port, payload), or None unless the frame is unfragmented UDP over IPv4."""
    if frame[12:14] != b"\x08\x00" or len(frame) < 14 + _IP.size:
        return None
    head, _, _, _, part, _, protocol, _, _, _ = _IP.unpack_from(frame, 14)
    at = 14 + (head & 15) * 4
    if head >> 4 != 4 or protocol != _UDP or part & 0x3FFF or len(frame) < at + _UDP_HEAD.size:
        return None
    source, to, _, _ = _UDP_HEAD.unpack_from(frame, at)
    return source, to, frame[at + _UDP_HEAD.size :]


def _options(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the code and value of each DHCP option, tolerating truncation."""
    at = 0
    while at < len(data) and data[at] != _END:
        if data[at] == 0:
            at += 1
        elif at + 1 < len(data):
            size = data[at + 1]
            yield data[at], data[at + 2 : at + 2 + size]
            at += 2 + size
        else:
            return


def _reply(
    number: int, mac: bytes, kind: int, address: ipaddress.IPv4Address, server: ipaddress.IPv4Interface
) -> bytes:
    """Build a reply frame. It is broadcast, because the guest has no address yet."""
    given = b"" if kind == _NAK else address.packed
    said = [(_TYPE, bytes((kind,))), (_SERVER_ID, server.packed)]
    if given:
        said += [(_LEASE, _FOR_EVER), (_NETMASK_OPTION, server.netmask.packed)]
    options = b"".join(bytes((option, len(value))) + value for option, value in said) + bytes((_END,))
    message = _MESSAGE.pack(_REPLY, 1, 6, 0, number, 0, 0x8000, b"", given, b"", b"", mac, b"", b"", _COOKIE) + options
    packet = _UDP_HEAD.pack(_SERVER_PORT, _CLIENT_PORT, _UDP_HEAD.size + len(message), 0) + message
    fields = (0x45, 0, _IP.size + len(packet), 0, 0, 64, _UDP, 0, server.packed, b"\xff" * 4)
    head = _IP.pack(*fields[:7], _checksum(_IP.pack(*fields)), *fields[8:])
    return _EVERYBODY + SERVER_MAC + b"\x08\x00" + head + packet


def _checksum(head: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    total: int = sum(struct.unpack(f"!{len(head) // 2}H", head))
    total = (total & 0xFFFF) + (total >> 16)
    return ~(total + (total >> 16)) & 0xFFFF
