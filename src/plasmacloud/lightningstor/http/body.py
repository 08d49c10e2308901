"""Request bodies framed by Content-Length or chunked transfer coding (RFC 9112, section 7.1)."""

import re
import time
from typing import Final

from plasmacloud.lightningstor.http.stream import ClientStream

IDLE_S: Final = 30.0
_LINE_BYTES: Final = 8 << 10
_MOST_TRAILERS: Final = 32
_CHUNK_SIZE: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;[^\x00-\x1f]*)?\r\n")
_TRAILER: Final = re.compile(rb"[\w-]+:[^\x00\r\n]*\r\n")


class RequestBody:
    """A request body reader. Its method names match aiohttp's stream, so that aiohttp's multipart reader can use it.

    Reads raise `TimeoutError` after `IDLE_S` without data, `EOFError` or `ValueError`; the body is then ``broken``.
    """

    def __init__(self, stream: ClientStream, length: int | None) -> None:
        self.broken = False
        self._stream = stream
        self._left = length or 0
        self._more_chunks = length is None
        self._in_chunk = False

    def at_eof(self) -> bool:
        """Return whether all is read. For a chunked body, this is known only after a read has returned nothing."""
        return not (self._left or self._more_chunks)

    async def read(self, most: int = 1 << 20, end: bytes = b"") -> bytes:
        """Read up to ``most`` bytes, stopping after ``end``. Returns no bytes only at the end of the body."""
        deadline_s = time.monotonic() + IDLE_S
        try:
            if not self._left and self._more_chunks:
                await self._begin_chunk(deadline_s)
            piece = await self._stream.receive(min(most, self._left), deadline_s, end) if self._left else b""
        except (TimeoutError, EOFError, ValueError):
            self.broken = True
            raise
        self._left -= len(piece)
        return piece

    async def readline(self, *, max_line_length: int | None = None) -> bytes:
        """Read one line, including its line feed unless the body ends first."""
        line, most = b"", max_line_length or _LINE_BYTES
        while not line.endswith(b"\n") and (piece := await self.read(most, b"\n")):
            if len(line := line + piece) > most:
                raise ValueError("a line is too long")
        return line

    async def readexactly(self, length: int) -> bytes:
        """Read exactly ``length`` bytes, or raise `EOFError`."""
        data = bytearray()
        while len(data) < length:
            if not (piece := await self.read(length - len(data))):
                raise EOFError
            data += piece
        return bytes(data)

    def unread_data(self, data: bytes) -> None:
        """Push data back, so that the next read returns it. The multipart reader of aiohttp calls this."""
        if data:
            self._stream.give_back(data)
            self._left += len(data)

    async def _begin_chunk(self, deadline_s: float) -> None:
        if self._in_chunk and await self._framing(deadline_s) != b"\r\n":
            raise ValueError("a chunk is longer than its declared size")
        if (size := _CHUNK_SIZE.fullmatch(await self._framing(deadline_s))) is None:
            raise ValueError("a chunk has no size")
        self._left, self._in_chunk = int(size[1], 16), True
        if self._left:
            return
        for _ in range(_MOST_TRAILERS):
            if (line := await self._framing(deadline_s)) == b"\r\n":
                self._more_chunks = False
                return
            if not _TRAILER.fullmatch(line):
                break
        raise ValueError("the last chunk is not properly terminated")

    async def _framing(self, deadline_s: float) -> bytes:
        line = b""
        while not line.endswith(b"\n") and len(line) < _LINE_BYTES:
            line += await self._stream.receive(_LINE_BYTES - len(line), deadline_s, b"\n")
        return line
