"""Requests to the kernel over netlink(7)."""

import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ATTRIBUTE: Final = struct.Struct("=HH")
_REQUEST, _ACK, _DUMP = 0x1, 0x4, 0x300
REPLACE, EXCL, CREATE = 0x100, 0x200, 0x400
_ERROR, _DONE = 2, 3
_TIMEOUT_S: Final = 1.0


def request(protocol: int, kind: int, body: bytes, *, dump: bool = False, flags: int = 0) -> list[bytes]:
    """Send one request, and return the bodies of the replies. Raises `OSError`."""
    replies: list[bytes] = []
    flags |= _REQUEST | (_DUMP if dump else _ACK)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as kernel:
        kernel.settimeout(_TIMEOUT_S)
        kernel.send(_HEADER.pack(_HEADER.size + len(body), kind, flags, 1, 0) + body)
        while True:
            for reply_kind, reply in messages(kernel.recv(1 << 16)):
                if reply_kind in (_ERROR, _DONE):
                    if code := -struct.unpack_from("=i", reply)[0]:
                        raise OSError(code, os.strerror(code))
                    return replies
                replies.append(reply)


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each message in a datagram."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = _HEADER.unpack_from(data, offset)
        yield kind, data[offset + _HEADER.size : offset + length]
        offset += length + -length % 4


def attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def attributes(data: bytes) -> dict[int, bytes]:
    """Return the values of a sequence of attributes by their type."""
    values, offset = {}, 0
    while offset < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        values[kind] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += length + -length % 4
    return values
