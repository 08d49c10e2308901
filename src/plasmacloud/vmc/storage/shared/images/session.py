"""The server side of one connection: responses, progress reports, and reads of open volumes."""

import asyncio
import functools
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, digest, is_zero, split_chunks
from plasmacloud.vmc.storage.shared.images.protocol import (
    HOLE,
    PART_BYTES,
    READ_BYTES,
    Answer,
    BadBlock,
    Extent,
    ImageRefused,
    ListExtents,
    Narrow,
    ReadRange,
    read_line,
)
from plasmacloud.vmc.storage.shared.images.streams import write_bulk
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource, VolumeSource

IDLE_S: Final = 60.0
_READER_IDLE_S: Final = 600.0
"""A backup may wait for its destination between two reads."""
_REPORT_S: Final = 0.5
_EXTENTS_PER_ANSWER: Final = 16384

T = TypeVar("T")


class LiveSource(Protocol):
    """What the view of a disk in a built-in pool offers beyond a `VolumeSource`."""

    damaged: frozenset[str]
    unverified: frozenset[str]

    async def extents(self, volume: str, *, changed: bool = False, within: Extent | None = None) -> list[Extent]: ...
    async def read_many(self, volume: str, ranges: Sequence[Extent]) -> bytes: ...
    async def read_blocks(self, volume: str, offset: int, length: int) -> tuple[bytes, bytes]: ...
    async def bad_chunks(self, volume: str, within: Extent | None) -> list[Extent]: ...
    async def narrow(self, request: Narrow) -> None: ...


class Session:
    """One client's connection. If the client is gone, its methods raise `ConnectionError` or `EOFError`.

    They raise `TimeoutError` if it is silent, and `ValueError` if it does not speak the protocol.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.reader_idle_s = _READER_IDLE_S
        """How long a client may pause between two reads of volumes."""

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
        async with asyncio.timeout(IDLE_S):
            await write_bulk(self._writer, data)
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
        self, source: VolumeSource, checkpoint: str = "", live: LiveSource | None = None, unverified: Iterable[str] = ()
    ) -> None:
        """Describe the volumes, and answer reads until the client disconnects. Raises the errors of ``source``."""
        opened = Answer(sizes=dict(source.sizes), tracked=tuple(sorted(source.incremental)), checkpoint=checkpoint)
        if live is not None:
            damaged = tuple(sorted(live.damaged))
            opened = msgspec.structs.replace(opened, narrows=True, batches=True, verifies=True, damaged=damaged)
            unverified = live.unverified
        await self.respond(msgspec.structs.replace(opened, unverified=tuple(sorted(unverified))))
        while True:
            request = await self.receive(ListExtents | ReadRange | Narrow, self.reader_idle_s)
            if request.volume not in source.sizes:
                raise ImageRefused(f"there is no volume {request.volume!r}")
            if isinstance(request, ListExtents):
                await self._send_extents(source, live, request)
            elif isinstance(request, ReadRange):
                await self._send_range(source, live, request)
            else:
                if live is not None:
                    await self.reporting(live.narrow(request), CopyProgress())
                await self.respond(Answer())

    async def _send_range(self, source: VolumeSource, live: LiveSource | None, request: ReadRange) -> None:
        ranges, total = [(request.offset, request.length), *request.further], 0
        for offset, length in ranges:
            total += length
            if not 0 <= offset < offset + length <= source.sizes[request.volume] or total > READ_BYTES:
                raise ImageRefused(f"the bytes {offset} to {offset + length} cannot be read from this volume")
        bad: list[Extent] = []
        crcs = b""
        try:
            if request.with_crcs and (stored := source if isinstance(source, FileSource) else live):
                data, crcs = await stored.read_blocks(request.volume, *ranges[0])
            else:
                data = await (
                    live.read_many(request.volume, ranges) if live else source.read(request.volume, *ranges[0])
                )
        except BadBlock:
            if not request.skip_bad:
                raise
            data = await self.reporting(_read_around(source, request.volume, ranges, bad), CopyProgress())
        omitted, data = await asyncio.to_thread(_omit_known, data, request.known) if request.known else ((), data)
        await self.respond(Answer(omitted=omitted, crcs=crcs, extents=tuple(bad)))
        await self.send(data)

    async def _send_extents(self, source: VolumeSource, live: LiveSource | None, request: ListExtents) -> None:
        if request.changed and request.volume not in source.incremental:
            raise ImageRefused("the changes of this volume are not known")
        listing = functools.partial(live.extents, within=request.within) if live else source.extents
        if live and request.bad:
            extents = await self.reporting(live.bad_chunks(request.volume, request.within), CopyProgress())
        else:
            extents = await self.reporting(listing(request.volume, changed=request.changed), CopyProgress())
        for start in range(0, len(extents), _EXTENTS_PER_ANSWER):
            await self.respond(Answer(more=True, extents=tuple(extents[start : start + _EXTENTS_PER_ANSWER])))
        await self.respond(Answer())


async def _read_around(source: VolumeSource, volume: str, ranges: Sequence[Extent], bad: list[Extent]) -> bytes:
    """Read ranges with zeros in place of their bad blocks, which are found by bisection and added to ``bad``."""
    parts = []
    for offset, length in ranges:
        try:
            parts.append(await source.read(volume, offset, length))
        except BadBlock:
            first, last = offset // BLOCK_BYTES, (offset + length - 1) // BLOCK_BYTES
            if first == last:
                bad.append((offset, length))
                parts.append(bytes(length))
            else:
                half = (first + last + 1) // 2 * BLOCK_BYTES - offset
                parts.append(await _read_around(source, volume, [(offset, half), (offset + half, length - half)], bad))
    return b"".join(parts)


def _omit_known(data: bytes, known: tuple[bytes, ...]) -> tuple[tuple[int, ...], bytes]:
    def matches(chunk: memoryview, expected: bytes) -> bool:
        return expected in (found := digest(chunk), found[: len(found) // 2]) if expected else is_zero(chunk)

    chunks = split_chunks(memoryview(data))
    omitted = tuple(index for index, is_equal in enumerate(map(matches, chunks, known)) if is_equal)
    return omitted, b"".join(chunk for index, chunk in enumerate(chunks) if index not in omitted) if omitted else data
