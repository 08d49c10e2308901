"""gRPC over HTTP/2: length-prefixed messages, timeouts, percent-encoded status texts, binary metadata.

Specification: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
"""

from __future__ import annotations

import base64
import binascii
import struct
import zlib
from collections.abc import Sequence
from typing import Final

from plasmacloud.rpc.h2.headers import Field
from plasmacloud.rpc.status import Metadata, RpcError, StatusCode

PREFIX: Final = struct.Struct(">BI")  # compressed flag, length
PREFIX_BYTES: Final = 5
ACCEPTED: Final = b"identity,deflate,gzip"

_WBITS: Final = {b"gzip": 31, b"deflate": 15}  # "deflate" is the zlib format (RFC 1950), as everywhere in HTTP
_WORTH_COMPRESSING: Final = 1024  # bytes
MAX_COMPRESSED_BYTES: Final = 256 * 1024
"""Larger messages are sent uncompressed, because compressing would block the event loop for too many milliseconds."""
MAX_MESSAGE_BYTES: Final = 2**31 - 1
"""The largest receive limit that clients can configure. The length prefix could express twice as much."""

_TIMEOUT_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_MAX_TIMEOUT_DIGITS: Final = 8
_RESERVED: Final = frozenset(
    [b"te", b"content-type", b"user-agent", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding"]
)


def encode_message(body: bytes, encoding: bytes | None = None) -> bytes:
    """Add the length prefix to a message, compressing it if an encoding was negotiated and compression pays off."""
    if encoding is not None and _WORTH_COMPRESSING <= len(body) <= MAX_COMPRESSED_BYTES:
        deflater = zlib.compressobj(1, wbits=_WBITS[encoding])
        packed = deflater.compress(body) + deflater.flush()
        if len(packed) < len(body):
            return PREFIX.pack(1, len(packed)) + packed
    return PREFIX.pack(0, len(body)) + body


def answer_encoding(encoding: bytes, accepted: bytes) -> bytes | None:
    """Return the response encoding: the client's own if it also accepts that, otherwise None for no compression."""
    if encoding in _WBITS and encoding in [name.strip() for name in accepted.split(b",")]:
        return encoding
    return None


class MessageAssembler:
    """Reassembles gRPC messages from DATA payloads.

    ``feed`` raises RpcError as soon as a prefix announces a message above ``max_bytes``, before buffering it.
    """

    __slots__ = ("_buffer", "_encoding", "_max_bytes")

    def __init__(self, max_bytes: int, encoding: bytes = b"identity") -> None:
        self._max_bytes = max_bytes
        self._encoding = encoding
        self._buffer = bytearray()

    @property
    def partial_bytes(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that ``data`` completes, decompressed and in order."""
        buffer = self._buffer
        buffer += data
        messages: list[bytes] = []
        position = 0
        while len(buffer) - position >= PREFIX_BYTES:
            flag, length = PREFIX.unpack_from(buffer, position)
            check_size(length, self._max_bytes)
            if flag > 1:
                raise RpcError(StatusCode.INTERNAL, f"message has the invalid compression flag {flag}")
            stop = position + PREFIX_BYTES + length
            if stop > len(buffer):
                break
            body = bytes(memoryview(buffer)[position + PREFIX_BYTES : stop])
            messages.append(decompress(body, self._encoding, self._max_bytes) if flag else body)
            position = stop
        if position:
            del buffer[:position]
        return messages


def check_size(length: int, max_bytes: int) -> None:
    """Raise RESOURCE_EXHAUSTED if a message exceeds the limit."""
    if length > max_bytes:
        said = f"grpc: received message larger than max ({length} vs. {max_bytes})"  # the text that etcd clients expect
        raise RpcError(StatusCode.RESOURCE_EXHAUSTED, said)


def decompress(body: bytes, encoding: bytes, max_bytes: int) -> bytes:
    """Decompress one message. Raises RpcError if it is invalid or expands beyond ``max_bytes``."""
    if encoding == b"identity":
        raise RpcError(StatusCode.INTERNAL, "compressed message on a stream without grpc-encoding")
    if encoding not in _WBITS:
        raise RpcError(
            StatusCode.UNIMPLEMENTED,
            f"grpc-encoding {encoding.decode('latin-1')!r} is not supported",
            metadata=[("grpc-accept-encoding", ACCEPTED)],
        )
    name = encoding.decode()
    inflater = zlib.decompressobj(wbits=_WBITS[encoding])
    try:
        plain = inflater.decompress(body, max_bytes + 1)
    except zlib.error as error:
        raise RpcError(StatusCode.INTERNAL, f"message is not valid {name}: {error}") from error
    check_size(len(plain), max_bytes)
    if not inflater.eof:
        raise RpcError(StatusCode.INTERNAL, f"{name} message is truncated")
    if inflater.unused_data:
        raise RpcError(StatusCode.INTERNAL, f"unexpected bytes after the end of a {name} message")
    return plain


def parse_timeout(value: bytes) -> float | None:
    """Parse a ``grpc-timeout`` value such as ``b"250m"`` into seconds. Return None if it is malformed."""
    unit = _TIMEOUT_UNITS.get(value[-1:])
    digits = value[:-1]
    if unit is None or not digits.isdigit() or len(digits) > _MAX_TIMEOUT_DIGITS:
        return None
    return int(digits) * unit


def format_timeout(timeout_s: float) -> bytes:
    """Format a timeout as a ``grpc-timeout`` value, rounded up by at most 1 %.

    The rounding gives equal calls identical header blocks, which the server can cache.
    """
    if timeout_s <= 0:
        return b"1n"
    for unit, name in ((1e-6, b"u"), (1e-3, b"m"), (1.0, b"S"), (60.0, b"M")):
        count = int(timeout_s / unit)
        if count * unit < timeout_s:
            count += 1
        if count < 10**_MAX_TIMEOUT_DIGITS and (unit >= 1e-3 or timeout_s < 0.1):
            return b"%d%s" % (count, name)
    return b"99999999H"


def percent_encode(message: str) -> bytes:
    """Encode a status text for ``grpc-message``: printable ASCII as is, other UTF-8 bytes as %XX."""
    raw = message.encode("utf-8", "replace")
    if raw.isascii() and message.isprintable() and b"%" not in raw:
        return raw
    return b"".join([bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in raw])


def percent_decode(value: bytes) -> str:
    """Decode a ``grpc-message`` value, leaving malformed escapes unchanged."""
    if b"%" in value:
        parts = value.split(b"%")
        out = bytearray(parts[0])
        for part in parts[1:]:
            try:
                out += binascii.unhexlify(part[:2]) + part[2:]
            except binascii.Error:
                out += b"%" + part
        value = bytes(out)
    return value.decode("utf-8", "replace")


def encode_metadata(metadata: Metadata) -> list[Field]:
    """Convert metadata to header fields, with lower-case names and base64 values for ``-bin`` names.

    Raises ValueError for names and values that HTTP/2 cannot carry.
    """
    fields: list[Field] = []
    for key, value in metadata:
        name = key.lower().encode("ascii")
        raw = value.encode("utf-8" if name.endswith(b"-bin") else "ascii") if isinstance(value, str) else value
        if name.endswith(b"-bin"):
            raw = base64.b64encode(raw).rstrip(b"=")
        elif any(byte < 0x20 or byte > 0x7E for byte in raw):
            raise ValueError(f"metadata {key!r} has a binary value, so its name must end in -bin")
        if not name or not all(_is_name_byte(byte) for byte in name):
            raise ValueError(f"metadata name {key!r} is not allowed")
        fields.append((name, raw))
    return fields


def _is_name_byte(byte: int) -> bool:
    return 0x61 <= byte <= 0x7A or 0x30 <= byte <= 0x39 or byte in b"-_."


def decode_metadata(fields: Sequence[Field]) -> list[tuple[str, bytes | str]]:
    """Extract custom metadata from header fields. ``-bin`` values are split at commas and decoded to bytes."""
    metadata: list[tuple[str, bytes | str]] = []
    for name, value in fields:
        if name.startswith(b":") or name in _RESERVED:
            continue
        key = name.decode("latin-1")
        if name.endswith(b"-bin"):
            for part in value.split(b","):
                part = part.strip()
                try:
                    metadata.append((key, base64.b64decode(part + b"=" * (-len(part) % 4), validate=True)))
                except binascii.Error:
                    continue  # not base64: the specification leaves it undefined; one bad value is dropped
        else:
            metadata.append((key, value.decode("latin-1")))
    return metadata
