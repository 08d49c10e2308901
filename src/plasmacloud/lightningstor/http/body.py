"""The body of a request, by its length or in the chunks of HTTP (RFC 9112, section 7.1)."""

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
    """Raises `TimeoutError` after `IDLE_S` of silence, `EOFError`, and `ValueError`; then it is ``broken``.

    The names are those of aiohttp's stream, whose reader of forms takes this in its place.
    """

    def __init__(self, stream: ClientStream, length: int | None) -> None:
        self.broken = False
        self._stream = stream
        self._left = length or 0
        self._more_chunks = length is None
        self._in_chunk = False

    def at_eof(self) -> bool:
        """Of chunks that is known only when a read has given nothing."""
        return not (self._left or self._more_chunks)

    async def read(self, most: int = 1 << 20, end: bytes = b"") -> bytes:
        """Nothing only at its end."""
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
        """With its line feed, unless the body ends before."""
        line, most = b"", max_line_length or _LINE_BYTES
        while not line.endswith(b"\n") and (piece := await self.read(most, b"\n")):
            if len(line := line + piece) > most:
                raise ValueError("a line is too long")
        return line

    async def readexactly(self, length: int) -> bytes:
        """Or `EOFError`."""
        data = bytearray()
        while len(data) < length:
            if not (piece := await self.read(length - len(data))):
                raise EOFError
            data += piece
        return bytes(data)

    def unread_data(self, data: bytes) -> None:
        """It is read again."""
        if data:
            self._stream.give_back(data)
            self._left += len(data)

    async def _begin_chunk(self, deadline_s: float) -> None:
        if self._in_chunk and await self._framing(deadline_s) != b"\r\n":
            raise ValueError("a chunk is longer than it says")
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
        raise ValueError("the last chunk has no end")

    async def _framing(self, deadline_s: float) -> bytes:
        line = b""
        while not line.endswith(b"\n") and len(line) < _LINE_BYTES:
            line += await self._stream.receive(_LINE_BYTES - len(line), deadline_s, b"\n")
        return line
