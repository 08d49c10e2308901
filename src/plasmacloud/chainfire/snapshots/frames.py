"""The wire format of snapshot transfers between members.

A frame is its kind (u8), the CRC-32 of kind and rest (u32), and the rest; integers are little endian::

    OFFER    u64 transfer  u64 size  32 bytes SHA-256  u64 index  u64 term
    REQUEST  u64 transfer  u64 offset  u64 window  u8 again
    CHUNK    u64 transfer  u64 offset  bytes
    DONE     u64 transfer
    ABORT    u64 transfer  reason (UTF-8)

The transfer ID is the first 8 bytes of the snapshot's SHA-256, so both sides can recognise an earlier transfer.
"""

import struct
from enum import IntEnum

import msgspec

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import PlasmaError, reported_as

MAX_CHUNK_BYTES = 1024 * 1024
MAX_REASON_BYTES = 500
_HEAD = struct.Struct("<BI")
_OFFER = struct.Struct("<QQ32sQQ")
_REQUEST = struct.Struct("<QQQB")
_CHUNK = struct.Struct("<QQ")
_TRANSFER = struct.Struct("<Q")


class BadFrame(PlasmaError):
    """A snapshot transfer frame is malformed."""


class FrameKind(IntEnum):
    """The type of a frame, which is its first byte."""

    OFFER = 1
    REQUEST = 2
    CHUNK = 3
    DONE = 4
    ABORT = 5


class Offer(msgspec.Struct, frozen=True):
    """The announcement of a snapshot, repeated until it is answered."""

    size_bytes: int
    sha256: bytes
    index: int
    term: int

    @property
    def transfer(self) -> int:
        """The transfer ID that the other frames carry."""
        return int.from_bytes(self.sha256[:8], "little")


class SnapshotRequest(msgspec.Struct, frozen=True):
    """A request for up to ``window_bytes`` from ``offset``, acknowledging everything before. ``again`` rewinds."""

    transfer: int
    offset: int
    window_bytes: int
    again: bool


class Chunk(msgspec.Struct, frozen=True):
    """A piece of the snapshot file."""

    transfer: int
    offset: int
    data: bytes


class Done(msgspec.Struct, frozen=True):
    """The receiver's confirmation that the file is complete and verified."""

    transfer: int


class Abort(msgspec.Struct, frozen=True):
    """A notice that the sending side has given up the transfer."""

    transfer: int
    reason: str


Frame = Offer | SnapshotRequest | Chunk | Done | Abort


def encode_frame(frame: Frame) -> bytes:
    if isinstance(frame, Chunk):
        return _frame(FrameKind.CHUNK, _CHUNK.pack(frame.transfer, frame.offset) + frame.data)
    if isinstance(frame, SnapshotRequest):
        body = _REQUEST.pack(frame.transfer, frame.offset, frame.window_bytes, frame.again)
        return _frame(FrameKind.REQUEST, body)
    if isinstance(frame, Offer):
        body = _OFFER.pack(frame.transfer, frame.size_bytes, frame.sha256, frame.index, frame.term)
        return _frame(FrameKind.OFFER, body)
    if isinstance(frame, Done):
        return _frame(FrameKind.DONE, _TRANSFER.pack(frame.transfer))
    reason = frame.reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore").encode()
    return _frame(FrameKind.ABORT, _TRANSFER.pack(frame.transfer) + reason)


def decode_frame(data: bytes) -> Frame:
    """Decode a frame. Raises `BadFrame` if it is malformed or fails its checksum."""
    with reported_as(BadFrame, "invalid snapshot transfer frame", struct.error, ValueError):
        kind, crc = _HEAD.unpack_from(data)
        body = data[_HEAD.size :]
        if crc32(body, kind) != crc:
            raise BadFrame(f"snapshot transfer frame of {len(data)} bytes is damaged")
        return _decode(FrameKind(kind), body)


def _frame(kind: FrameKind, body: bytes) -> bytes:
    return _HEAD.pack(kind, crc32(body, kind)) + body


def _decode(kind: FrameKind, body: bytes) -> Frame:
    if kind is FrameKind.CHUNK:
        transfer, offset = _CHUNK.unpack_from(body)
        data = body[_CHUNK.size :]
        if not 0 < len(data) <= MAX_CHUNK_BYTES:
            raise BadFrame(f"snapshot chunk has an invalid size of {len(data)} bytes")
        return Chunk(transfer, offset, data)
    if kind is FrameKind.REQUEST:
        transfer, offset, window_bytes, again = _REQUEST.unpack(body)
        return SnapshotRequest(transfer, offset, window_bytes, bool(again))
    if kind is FrameKind.OFFER:
        transfer, size_bytes, sha256, index, term = _OFFER.unpack(body)
        offer = Offer(size_bytes, sha256, index, term)
        if offer.transfer != transfer:
            raise BadFrame("the transfer ID of a snapshot offer does not match its hash")
        return offer
    (transfer,) = _TRANSFER.unpack_from(body)
    if kind is FrameKind.DONE:
        return Done(transfer)
    reason = body[_TRANSFER.size :].decode(errors="replace")
    return Abort(transfer, "".join(c if c.isprintable() else "?" for c in reason))
