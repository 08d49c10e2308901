"""Compresses and encrypts a chunk, and reads all or part of it back.

A framed chunk is a series of Zstandard frames, so that a few blocks can be restored without fetching all of it.
`Chunk.frames` has the end of each frame and the checksum of its content.
"""

import hashlib
import itertools
import struct
from collections.abc import Iterable
from typing import Final

import zstandard

from plasmacloud.backup import encryption
from plasmacloud.backup.chunks.blobs import Blobs
from plasmacloud.backup.chunks.manifest import Chunk

FRAME_BYTES: Final = 256 << 10
_FRAME: Final = struct.Struct("<I4s")


def pack(data: bytes, sha256: bytes, key: bytes | None, *, framed: bool) -> tuple[bytes, bytes]:
    """Return the content of a chunk's file, and its `Chunk.frames`."""
    compressor, step = zstandard.ZstdCompressor(write_checksum=True), FRAME_BYTES if framed else len(data)
    frames = [compressor.compress(memoryview(data)[at : at + step]) for at in range(0, len(data), step)]
    ends = itertools.accumulate(map(len, frames))
    index = b"".join(_FRAME.pack(end, it[-4:]) for end, it in zip(ends, frames, strict=True)) if frames[1:] else b""
    packed = b"".join(frames)
    return packed if key is None else encryption.seal_bytes(packed, key, sha256), index


def unpack(chunk: Chunk, packed: bytes, key: bytes | None) -> bytes | None:
    """Return a chunk's data, or None if it is corrupt. Decryption proves the digest that is its label, at less cost."""
    try:
        data = _decompress(packed if key is None else encryption.unseal_bytes(packed, key), chunk.size_bytes)
    except (encryption.SealBroken, zstandard.ZstdError):
        return None
    is_proven = key is not None and encryption.has_label(packed, key, chunk.sha256) and len(data) == chunk.size_bytes
    return data if is_proven or hashlib.sha256(data).digest() == chunk.sha256 else None


async def read_frames(blobs: Blobs, chunk: Chunk, numbers: Iterable[int], key: bytes | None) -> dict[int, bytes] | None:
    """Return some frames of a chunk by number, or None if they are not intact. Raises `PlasmaError`."""
    name, index, frames = f"chunks/{chunk.name}", [(0, b""), *_FRAME.iter_unpack(chunk.frames)], {}
    head = await blobs.read(name, (0, encryption.HEAD_BYTES)) or b"" if key else b""
    if key and not encryption.has_label(head, key, chunk.sha256):
        return None
    for number in numbers:
        (start, _), (end, checksum) = index[number : number + 2]
        packed = await blobs.read(name, encryption.sealed_span(start, end) if key else (start, end - start)) or b""
        try:
            packed = encryption.unseal_span(head, packed, key, start, end, index[-1][0]) if key else packed
            frames[number] = _decompress(packed, FRAME_BYTES)
        except (encryption.SealBroken, zstandard.ZstdError):
            return None
        if packed[-4:] != checksum or len(frames[number]) != min(FRAME_BYTES, chunk.size_bytes - number * FRAME_BYTES):
            return None
    return frames


def _decompress(packed: bytes, size_bytes: int) -> bytes:
    """Ask for a byte more than there should be, so that the last checksum is verified."""
    return zstandard.ZstdDecompressor().stream_reader(packed, read_across_frames=True).read(size_bytes + 1)
