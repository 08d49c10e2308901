"""Reads and verifies the files of an incremental backup, in bounded memory and on several cores."""

import asyncio
import bisect
import collections
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Set
from typing import Any, Final

import msgspec

from plasmacloud.backup.chunks.blobs import Blobs, is_read_error
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.codec import FRAME_BYTES, read_frames, unpack
from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Chunk, Manifest, Page, Region
from plasmacloud.backup.chunks.names import borrowed_name, by_lender, folder_of
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.tasks import overlapped, run_overlapped
from plasmacloud.vmc.storage.shared.block_set import grouped, pieces
from plasmacloud.vmc.storage.shared.chunks import Range

CHUNKS_AT_ONCE: Final = min(12, 2 + len(os.sched_getaffinity(0)))
_WINDOW_BYTES: Final = 64 << 20
"""How much of a file is assembled at a time. Each chunk is fetched at most once per window."""
_CACHED: Final = 16
_MOST_FRAMES: Final = 4
"""A chunk of which more frames are needed is fetched whole."""
_MOST_FOLDERS: Final = 16
_MOST_LISTED: Final = 1 << 16

Selector = Callable[[int, int], Iterable[Range]]
"""Returns the wanted parts of the range at an offset and with a length."""
OnLoss = Callable[[Range], None] | None
"""Receives the ranges that are damaged. With None, damage raises `ChunkDamaged`."""


class ChunkDamaged(StorageError):
    """A chunk is missing or corrupt."""


class ChunkUnreadable(ChunkDamaged):
    """This machine gets a read error for a chunk, which may be intact and readable for other machines."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem, hint="the backup may be intact; check this machine's mount, or use another machine")


def everything(offset: int, length: int) -> Iterable[Range]:
    return [(offset, length)]


class ChunkReader:
    """An opened incremental backup. Methods raise `PlasmaError`.

    ``intact`` names the chunks that were read successfully, and ``damaged`` has the problem of each of the others.
    Those that are also ``unreadable`` have only had a read error, which proves nothing about the backup.
    """

    def __init__(self, blobs: Blobs, manifest: Manifest, key: bytes | None) -> None:
        self.manifest = manifest
        self._blobs, self._key = blobs, key
        self.intact = ChunkSet()
        self.damaged: dict[str, str] = {}
        self.unreadable: set[str] = set()
        self.in_memory: dict[str, bytes] = {}
        """The chunks that are not stored in files, because they came from the manifest's sealed part."""
        self.confirm_unreadable: Callable[[str], Awaitable[None]] | None = None
        """Receives each chunk that has had a read error, and raises `StorageError` if it must not count as lost."""
        self._cache: dict[str, bytes] = {}
        self._caching = asyncio.Lock()  # Files that are read concurrently often share a chunk.

    def retry_unreadable(self) -> None:
        """Forget the read errors, so that these chunks are requested again."""
        while self.unreadable:
            self.damaged.pop(self.unreadable.pop(), None)

    def accept_bad_ranges(self) -> dict[str, list[Range]]:
        """Read the bad blocks of the backed-up disks as zeros from now on, and return them."""
        bad, self.manifest = self.manifest.bad_ranges, msgspec.structs.replace(self.manifest, bad_ranges={})
        return bad

    async def page(self, region: Region) -> Page:
        return msgspec.msgpack.decode(await self._chunk(region.page), type=Page)

    async def pages(
        self, name: str, only: Selector = everything, lost: OnLoss = None, span: Range | None = None
    ) -> AsyncIterator[Page]:
        """Yield the pages that describe the selected parts of a file, in order.

        With a ``span``, they have only the extents that touch it, and the cost does not depend on the file's size.
        """
        file = self.manifest.files[name]
        if (paging := file.paging) is None:
            yield _touching(Page(file.extents, self.manifest.chunks), span)
            return
        step = paging.region_bytes
        for number in range(span[0] // step, -(-sum(span) // step)) if span else paging.regions:
            offset, region = number * step, paging.regions.get(number)
            if region and (wanted := list(only(offset, min(step, file.size_bytes - offset)))):
                with _reporting(lost, wanted):
                    yield _touching(await self.page(region), span)

    async def read(
        self, name: str, span: Range | None = None, window_bytes: int = _WINDOW_BYTES
    ) -> AsyncIterator[bytes]:
        """Yield the content of a file, or of one range of it, in order."""
        begin, count = span or (0, self.manifest.files[name].size_bytes)
        for start in range(begin, begin + count, window_bytes):
            window = await self._assemble(name, start, min(begin + count, start + window_bytes))
            for at in range(0, len(window), CHUNK_BYTES):
                yield bytes(window[at : at + CHUNK_BYTES])

    async def _assemble(self, name: str, start: int, end: int) -> memoryview:
        window = memoryview(bytearray(end - start))
        async for page in self.pages(name, span=(start, end - start)):
            for offset, length, index, position in sorted(page.extents, key=lambda extent: extent[2]):
                low, high = max(offset, start), min(offset + length, end)
                data = memoryview(await self._cached(page.chunks[index]))
                window[low - start : high - start] = data[position + low - offset : position + high - offset]
        return window

    async def read_allocated(
        self,
        name: str,
        lost: OnLoss = None,
        only: Selector = everything,
        skip_bytes: int = 0,
        span: Range | None = None,
    ) -> AsyncGenerator[tuple[list[Range], bytes], None]:
        """Yield the selected ranges of a file that hold data, with their joined bytes, at most a chunk at a time.

        The order is arbitrary, but always the same, so ``skip_bytes`` continues an earlier call. A ``span`` that
        contains all selected ranges saves the search for them.
        """

        async def plan() -> AsyncIterator[Coroutine[Any, Any, tuple[list[Range], bytes]]]:
            position = 0
            async for chunk, extents in self._by_chunk(name, only, lost, span):
                for batch in grouped(extents, CHUNK_BYTES):  # Equal data is stored once, so it may exceed its chunk.
                    if (position := position + sum(each[1] for each in batch)) > skip_bytes:
                        yield self.read_extents(chunk, batch, lost)

        if lacking := [part for each in self.manifest.bad_ranges.get(name, ()) for part in only(*each)]:
            with _reporting(lost, lacking):
                hint = "choose an earlier backup, or restore the rest with `plasma backup restore-vm --allow-damaged`"
                raise ChunkDamaged(f"the backup is incomplete: {self.manifest.incomplete}", hint=hint)
        async with overlapped(plan(), CHUNKS_AT_ONCE) as results:
            async for ranges, data in results:
                if data:
                    yield ranges, data

    async def _by_chunk(
        self, name: str, only: Selector, lost: OnLoss, span: Range | None
    ) -> AsyncIterator[tuple[Chunk, list[Extent]]]:
        """Yield each chunk once, with its selected extents. Those that several regions share come last."""
        paging, shared = self.manifest.files[name].paging, collections.defaultdict[Chunk, list[Extent]](list)
        async for page in self.pages(name, only, lost, span):
            for index, inside in page.by_chunk().items():
                parts = [
                    (*part, index, at + part[0] - start) for start, size, _, at in inside for part in only(start, size)
                ]
                if paging and page.chunks[index].name in paging.shared:
                    shared[page.chunks[index]] += parts
                else:
                    yield page.chunks[index], parts
        for each in shared.items():
            yield each

    async def read_extents(self, chunk: Chunk, extents: list[Extent], lost: OnLoss) -> tuple[list[Range], bytes]:
        """Return the ranges of some extents of one chunk, and their joined bytes. Few frames are fetched alone."""
        ranges, parts = [each[:2] for each in extents], [(at, size) for _, size, _, at in extents]
        spans, data = [(*divmod(at, FRAME_BYTES), size) for at, size in pieces(parts, FRAME_BYTES)], b""
        numbers = {number for number, _, _ in spans}
        if chunk.frames and len(numbers) <= min(_MOST_FRAMES, chunk.size_bytes // FRAME_BYTES // 2):
            with contextlib.suppress(PlasmaError):  # Reading the whole chunk shows what is wrong.
                if frames := await read_frames(self._blobs, chunk, numbers, self._key):
                    return ranges, b"".join(frames[number][at : at + size] for number, at, size in spans)
        with _reporting(lost, ranges):
            data = await self._chunk(chunk)
            if [size for _, size in parts] != [len(data)]:
                data = b"".join([memoryview(data)[at : at + size] for at, size in parts])
        return ranges, data

    async def verify(
        self,
        trusted: Set[str] = frozenset(),
        is_due: Callable[[int], bool] = lambda _: False,
        fresh: Set[str] = frozenset(),
    ) -> None:
        """Read back the chunks that are not ``trusted`` or whose region ``is_due``, and note all that are `damaged`.

        The ``fresh`` chunks have been read back recently, so they are not read even then.
        """
        used = self.manifest.used
        unread = used - trusted - fresh
        unread = unread | await self._missing(used - unread)
        regions = [each for file in self.manifest.files.values() if file.paging for each in file.paging.regions.items()]

        def read(chunks: Iterable[Chunk], *, every: bool = False) -> Iterable[Coroutine[Any, Any, object]]:
            for chunk in chunks:
                if chunk.name in unread or (every and chunk.name not in self.intact and chunk.name not in fresh):
                    unread.discard(chunk.name)
                    yield self.try_chunk(chunk)

        async def plan() -> AsyncIterator[Coroutine[Any, Any, object]]:
            # New chunks are in new pages, so the other pages are read only to find a missing or damaged chunk.
            for number, region in sorted(regions, key=lambda each: each[1].page.name not in unread):
                if unread or is_due(number):
                    unread.discard(region.page.name)
                    with contextlib.suppress(ChunkDamaged):
                        for work in read((await self.page(region)).chunks, every=is_due(number)):
                            yield work

        await run_overlapped(read(self.manifest.chunks), CHUNKS_AT_ONCE)
        await run_overlapped(plan(), CHUNKS_AT_ONCE)

    async def _missing(self, chunks: ChunkSet) -> ChunkSet:
        """Return the chunks that do not exist. Only the folders with the most of them are listed, within a budget."""
        folders, budget = set(await self._blobs.names("chunks", folders=True) if chunks else ()), _MOST_LISTED
        for lender in by_lender(chunks):
            theirs = await self._blobs.names(f"{folder_of(lender)}chunks", folders=True)
            folders.update(borrowed_name(each, lender) for each in theirs)
        missing = chunks - chunks.stored_by(folders)
        sizes = {each: len(chunks.stored_by({each})) for each in chunks.backups & folders}
        listable = sorted(((size, each) for each, size in sizes.items() if size <= budget), reverse=True)
        for _, backup in listable[:_MOST_FOLDERS]:
            if len(expected := chunks.stored_by({backup})) <= budget:
                numbers = await self._blobs.names(f"chunks/{backup}")
                missing, budget = missing | expected - (f"{backup}/{it}" for it in numbers), budget - len(numbers)
        return missing

    async def try_chunk(self, chunk: Chunk) -> bytes | None:
        """Return a chunk's data, or None if it is damaged."""
        if chunk.name not in self.damaged:
            try:
                data = await self._fetch(chunk)
                self.intact.add(chunk.name)
                return data
            except ChunkDamaged as error:
                self.damaged[chunk.name] = str(error)
                if isinstance(error, ChunkUnreadable):
                    self.unreadable.add(chunk.name)
        self.intact.discard(chunk.name)
        return None

    async def _fetch(self, chunk: Chunk) -> bytes:
        if chunk.name in self.in_memory:
            return self.in_memory[chunk.name]
        try:
            if (packed := await self._blobs.read(f"chunks/{chunk.name}")) is None:
                if not await self._blobs.names(""):
                    raise StorageError(f"the backups of {self.manifest.source} are gone", hint="check the mount")
                packed = await self._blobs.read(f"chunks/{chunk.name}")  # The mount may just have returned.
        except StorageError as error:
            if is_read_error(error):
                if self.confirm_unreadable is not None:
                    await self.confirm_unreadable(chunk.name)
                raise ChunkUnreadable(str(error)) from error
            raise
        if packed is None or (data := await asyncio.to_thread(unpack, chunk, packed, self._key)) is None:
            raise ChunkDamaged(f"the chunk {chunk.name} is {'missing' if packed is None else 'corrupt'}")
        return data

    async def _chunk(self, chunk: Chunk) -> bytes:
        if (data := await self.try_chunk(chunk)) is None:
            if chunk.name in self.unreadable:
                raise ChunkUnreadable(self.damaged[chunk.name])
            raise ChunkDamaged(self.damaged[chunk.name], hint="choose another backup from `plasma backup list`")
        return data

    async def _cached(self, chunk: Chunk) -> bytes:
        async with self._caching:
            data = self._cache[chunk.name] = self._cache.pop(chunk.name, b"") or await self._chunk(chunk)
            if len(self._cache) > _CACHED:
                del self._cache[next(iter(self._cache))]
            return data


def _touching(page: Page, span: Range | None) -> Page:
    if span is None:
        return page
    first = bisect.bisect_right(page.extents, span[0], key=lambda extent: extent[0] + extent[1])
    end = bisect.bisect_left(page.extents, sum(span), key=lambda extent: extent[0])
    return msgspec.structs.replace(page, extents=page.extents[first:end])


@contextlib.contextmanager
def _reporting(lost: OnLoss, ranges: list[Range]) -> Iterator[None]:
    try:
        yield
    except ChunkDamaged:
        if lost is None:
            raise
        for each in ranges:
            lost(each)
