"""Decompresses an image while it streams, with bounded memory however well it was compressed."""

import bz2
import lzma
import zlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, Protocol

import zstandard

from plasmacloud.base.errors import reported_as
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES, ImageRefused

_FEED_BYTES: Final = 2048
"""zstd and zlib expand all the input that they get, and zstd by a factor of up to 32768."""
_ZSTD_WINDOW_BYTES: Final = 1 << 31


class ByteStream:
    """An asynchronous stream of bytes that can be inspected before it is consumed."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._waiting = bytearray()

    async def peek(self, length: int) -> bytes:
        """Return the next bytes without consuming them. There are fewer only at the end."""
        while len(self._waiting) < length and (chunk := await anext(self._chunks, None)) is not None:
            self._waiting += chunk
        return bytes(self._waiting[:length])

    async def read(self, length: int) -> bytes:
        """Consume the next bytes. There are fewer only at the end."""
        if length and not self._waiting:
            if len(chunk := await anext(self._chunks, b"")) == length:
                return bytes(chunk)  # A source that is cut in the same way is not copied.
            self._waiting += chunk
        data = await self.peek(length)
        del self._waiting[:length]
        return data

    async def parts(self) -> AsyncIterator[bytes]:
        """Consume the rest in parts of `PART_BYTES`."""
        while part := await self.read(PART_BYTES):
            yield part


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, /) -> bytes: ...


_COMPRESSIONS: Final[dict[str, tuple[tuple[bytes, ...], Callable[[], _Decompressor]]]] = {
    "gzip": ((b"\x1f\x8b\x08",), lambda: zlib.decompressobj(wbits=31)),
    "xz": ((b"\xfd7zXZ\0",), lzma.LZMADecompressor),
    "zstd": (
        (b"(\xb5/\xfd", b"P*M\x18"),  # pzstd begins with a skippable frame
        lambda: zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES).decompressobj(),
    ),
    "bzip2": (tuple(b"BZh%d1AY&SY" % level for level in range(1, 10)), bz2.BZ2Decompressor),
}


async def decompressed(stream: ByteStream) -> tuple[ByteStream, str]:
    """Return the contents of a stream and the name of its compression, which is empty if it has none.

    Reading the contents raises `ImageRefused` if the compressed data is damaged or ends early.
    """
    head = await stream.peek(16)
    for kind, (magics, _) in _COMPRESSIONS.items():
        if head.startswith(magics):
            return ByteStream(_decompress(stream, kind)), kind
    return stream, ""


async def _decompress(stream: ByteStream, kind: str) -> AsyncIterator[bytes]:
    """Decompress all frames of a stream. Parallel compressors write several, and xz and tar may pad with zeros."""
    new = _COMPRESSIONS[kind][1]
    decompressor = new()
    with reported_as(ImageRefused, f"the {kind} data is damaged", _Damaged, hint="download the file again"):
        while data := await stream.read(_FEED_BYTES):
            while data := data.lstrip(b"\0") if decompressor.eof else data:
                decompressor = new() if decompressor.eof else decompressor
                for part in _expand(decompressor, data):
                    yield part
                data = decompressor.unused_data if decompressor.eof else b""
    if not decompressor.eof:
        raise ImageRefused(f"the {kind} data ends too early", hint="download the file again")


class _Damaged(Exception):
    """A decompressor has rejected its input."""


def _expand(decompressor: _Decompressor, data: bytes) -> Iterator[bytes]:
    try:
        if isinstance(decompressor, lzma.LZMADecompressor | bz2.BZ2Decompressor):
            yield decompressor.decompress(data, PART_BYTES)
            while not decompressor.eof and not decompressor.needs_input:
                yield decompressor.decompress(b"", PART_BYTES)
        else:
            yield decompressor.decompress(data)
    except (OSError, lzma.LZMAError, zlib.error, zstandard.ZstdError) as error:
        raise _Damaged(error) from error
