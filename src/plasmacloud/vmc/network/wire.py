"""The wire format of the tunnel between two switches.

A message consists of the length of the rest (4 bytes), the length of the network name (1 byte), the name, and a frame.
With an empty name, the body is a JSON `Greeting`, which is sent first and whenever it changes.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

MAX_FRAME: Final = 0xFFFF
_MAX_MESSAGE: Final = MAX_FRAME + 0x100 + 1
_MAX_GREETING: Final = 1 << 20


class Greeting(msgspec.Struct, frozen=True):
    """The sender's host name and the networks for which it wants frames."""

    host: str
    networks: tuple[str, ...] = ()


class BadMessage(Exception):
    """The peer sent data that violates the tunnel protocol."""


def head(network: bytes) -> bytes:
    """Return the header that identifies a network in a message."""
    return bytes((len(network),)) + network


def pack(head: bytes, body: bytes) -> bytes:
    """Encode one message from its header and body."""
    return (len(head) + len(body)).to_bytes(4) + head + body


def pack_greeting(greeting: Greeting) -> bytes:
    return pack(b"\0", msgspec.json.encode(greeting))


def read_greeting(body: bytes) -> Greeting:
    """Decode a greeting. Raises `BadMessage`."""
    try:
        return msgspec.json.decode(body, type=Greeting)
    except msgspec.MsgspecError as error:
        raise BadMessage(f"invalid greeting: {error}") from error


class Unpacker:
    """Splits a byte stream into messages, buffering at most one incomplete message."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield (network name, body) for each complete message. Raises `BadMessage`."""
        data = self._rest + data if self._rest else data
        at, end = 0, len(data)
        while end - at >= 5:
            size, name_size = int.from_bytes(data[at : at + 4]), data[at + 4]
            if not name_size < size <= (_MAX_MESSAGE if name_size else _MAX_GREETING):
                raise BadMessage(f"invalid message length: {size} bytes")
            if end - at - 4 < size:
                break
            body = at + 5 + name_size
            yield data[at + 5 : body], data[body : at + 4 + size]
            at += 4 + size
        self._rest = data[at:]
