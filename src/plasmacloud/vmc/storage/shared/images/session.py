"""The server side of one connection: responses, progress reports, and reads of open volumes."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.shared.chunks import digest, split_chunks
from plasmacloud.vmc.storage.shared.images.protocol import (
    HOLE,
    PART_BYTES,
    READ_BYTES,
    Answer,
    ImageRefused,
    ListExtents,
    Narrow,
    ReadRange,
    read_line,
)
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, VolumeSource

IDLE_S: Final = 60.0
_READER_IDLE_S: Final = 600.0
"""A backup may wait for its destination between two reads."""
_REPORT_S: Final = 0.5
_EXTENTS_PER_ANSWER: Final = 16384

T = TypeVar("T")


class Session:
    """One client's connection. If the client is gone, its methods raise `ConnectionError` or `EOFError`.

    They raise `TimeoutError` if it is silent, and `ValueError` if it does not speak the protocol.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def receive(self, kind: object, within_s: float = IDLE_S) -> Any:
        """Read the next message, which must be of this type."""
        async with asyncio.timeout(within_s):
            return await read_line(self._reader, kind)

    async def receive_part(self) -> bytes:
        """Read the next part of an image, which is empty at the end."""
        async with asyncio.timeout(IDLE_S):
            is_hole, length = divmod(int.from_bytes(await self._reader.readexactly(4)), HOLE)
            if length > PART_BYTES:
                raise ValueError(f"a part of {length} bytes exceeds the limit")
            return bytes(length) if is_hole else await self._reader.readexactly(length)

    async def receive_frame(self, limit_bytes: int) -> bytes:
        """Read a four-byte length and that many bytes."""
        async with asyncio.timeout(_READER_IDLE_S):
            if (length := int.from_bytes(await self._reader.readexactly(4))) > limit_bytes:
                raise ValueError(f"a frame of {length} bytes exceeds the limit")
            return await self._reader.readexactly(length)

    async def receive_bytes(self, length: int) -> bytes:
        async with asyncio.timeout(IDLE_S):
            return await self._reader.readexactly(length)

    async def respond(self, answer: Answer) -> None:
        await self.send(msgspec.json.encode(answer) + b"\n")

    async def send(self, data: bytes) -> None:
        if self._writer.is_closing():
            raise ConnectionResetError
        self._writer.write(data)
        async with asyncio.timeout(IDLE_S):
            await self._writer.drain()

    def check_connected(self) -> None:
        """Raise `ConnectionError` if the client has disconnected."""
        if self._reader.at_eof() or self._writer.is_closing():
            raise ConnectionResetError

    async def reporting(self, work: Coroutine[Any, Any, T], progress: CopyProgress) -> T:
        """Run ``work`` and report its progress. It is cancelled if the client disconnects."""
        task = asyncio.create_task(work)
        try:
            while not (await asyncio.wait({task}, timeout=_REPORT_S))[0]:
                self.check_connected()
                await self.respond(Answer(more=True, done_bytes=progress.done_bytes, total_bytes=progress.total_bytes))
            return task.result()
        finally:
            if not task.done():
                await cancel_all(task)

    async def serve_volumes(
        self, source: VolumeSource, checkpoint: str = "", narrow: Callable[[Narrow], Awaitable[None]] | None = None
    ) -> None:
        """Describe the volumes, and answer reads until the client disconnects. Raises the errors of ``source``."""
        tracked = tuple(sorted(source.incremental))
        await self.respond(
            Answer(sizes=dict(source.sizes), tracked=tracked, checkpoint=checkpoint, narrows=bool(narrow))
        )
        while True:
            request = await self.receive(ListExtents | ReadRange | Narrow, _READER_IDLE_S)
            if request.volume not in source.sizes:
                raise ImageRefused(f"there is no volume {request.volume!r}")
            if isinstance(request, ListExtents):
                await self._send_extents(source, request)
            elif isinstance(request, ReadRange):
                await self._send_range(source, request)
            else:
                if narrow is not None:
                    await narrow(request)
                await self.respond(Answer())

    async def _send_range(self, source: VolumeSource, request: ReadRange) -> None:
        end = request.offset + request.length
        if not 0 <= request.offset < end <= source.sizes[request.volume] or request.length > READ_BYTES:
            raise ImageRefused(f"the bytes {request.offset} to {end} cannot be read from this volume")
        data = await source.read(request.volume, request.offset, request.length)
        omitted, data = await asyncio.to_thread(_omit_known, data, request.known) if request.known else ((), data)
        await self.respond(Answer(omitted=omitted))
        await self.send(data)

    async def _send_extents(self, source: VolumeSource, request: ListExtents) -> None:
        if request.changed and request.volume not in source.incremental:
            raise ImageRefused("the changes of this volume are not known")
        extents = await self.reporting(source.extents(request.volume, changed=request.changed), CopyProgress())
        for start in range(0, len(extents), _EXTENTS_PER_ANSWER):
            await self.respond(Answer(more=True, extents=tuple(extents[start : start + _EXTENTS_PER_ANSWER])))
        await self.respond(Answer())


def _omit_known(data: bytes, known: tuple[bytes, ...]) -> tuple[tuple[int, ...], bytes]:
    chunks = split_chunks(data)
    omitted = tuple(index for index, chunk in enumerate(chunks[: len(known)]) if digest(chunk) == known[index])
    return omitted, b"".join(chunk for index, chunk in enumerate(chunks) if index not in omitted)
