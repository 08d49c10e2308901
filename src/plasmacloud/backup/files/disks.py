"""Random reads of the disks in a backup, which fetch only the frames of the chunks that they need."""

import asyncio
import bisect
import collections
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, Generic, TypeVar

from plasmacloud.backup.chunks.codec import FRAME_BYTES
from plasmacloud.backup.chunks.manifest import Page
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader, ChunkUnreadable
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.tasks import cancel_all, retrieve_exception
from plasmacloud.vmc.model.devices import CD_PREFIX, ROOT_DISK, TPM_VOLUME, VARIABLES_VOLUMES
from plasmacloud.vmc.storage.shared.block_set import pieces

T = TypeVar("T")

_READ_S: Final = 120.0
_SEQUENTIAL_FRAMES: Final = 8
"""After so many consecutive frames, their chunk is fetched whole, and so are the next ones while the read continues."""


class _Cache(Generic[T]):
    """The most recently used results. Concurrent callers share one fetch."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self.tasks = collections.OrderedDict[Hashable, asyncio.Future[T]]()

    async def get(self, key: Hashable, fetch: Callable[[], Awaitable[T]]) -> T:
        if key not in self.tasks:
            self.tasks[key] = asyncio.ensure_future(asyncio.wait_for(fetch(), _READ_S))
            self.tasks[key].add_done_callback(retrieve_exception)
            if len(self.tasks) > self._capacity:
                self.tasks.popitem(last=False)
        self.tasks.move_to_end(key)
        return await asyncio.shield(self.tasks[key])


class BackupDisks:
    """The disks of an opened backup, by the names that users know.

    ``failures`` counts the failed reads, and ``problem`` is the cause of the last. ``is_broken`` means that a read has
    failed for a reason that concerns more than one chunk.
    """

    def __init__(self, reader: ChunkReader) -> None:
        self._reader, state = reader, (TPM_VOLUME, *VARIABLES_VOLUMES.values())
        volumes = [it for it in sorted(reader.manifest.files) if not it.startswith(CD_PREFIX) and it not in state]
        self._volumes = {volume or ROOT_DISK: volume for volume in volumes}
        self.sizes = {disk: reader.manifest.files[volume].size_bytes for disk, volume in self._volumes.items()}
        self._pages, self._frames, self._chunks = _Cache[Page](32), _Cache[bytes](128), _Cache[bytes | None](8)
        self.failures, self.problem, self.is_broken = 0, "", False

    @property
    def may_recover(self) -> bool:
        """Whether a read has failed that may succeed after the backup has been opened again."""
        return self.is_broken or bool(self._reader.unreadable)

    async def aclose(self) -> None:
        await cancel_all(*self._pages.tasks.values(), *self._frames.tasks.values(), *self._chunks.tasks.values())

    async def read(self, disk: str, offset: int, length: int) -> bytes | None:
        """Return a range of a disk, or None if any of it cannot be read."""
        try:
            return await self._read(self._volumes[disk], offset, offset + length)
        except (PlasmaError, OSError) as error:
            reason = str(error) or f"it has not answered for {_READ_S:g} s"
            is_of_one_chunk = isinstance(error, ChunkDamaged)
            is_damage = is_of_one_chunk and not isinstance(error, ChunkUnreadable)
            self.problem = f"the backup is damaged: {reason}" if is_damage else f"the destination failed: {reason}"
            self.failures, self.is_broken = self.failures + 1, self.is_broken or not is_of_one_chunk
            return None

    async def _read(self, volume: str, start: int, end: int) -> bytes:
        if any(at < end and start < at + size for at, size in self._reader.manifest.bad_ranges.get(volume, ())):
            raise ChunkDamaged("it lacks blocks that were already bad on the disk")
        data, file = bytearray(end - start), self._reader.manifest.files[volume]
        for low, count in pieces([(start, end - start)], file.paging.region_bytes if file.paging else file.size_bytes):
            page = await self._page(volume, low)
            first = bisect.bisect_right(page.extents, low, key=lambda extent: extent[0] + extent[1])
            last = bisect.bisect_left(page.extents, low + count, key=lambda extent: extent[0])
            for offset, length, index, position in page.extents[first:last]:
                begin, stop = max(offset, low), min(offset + length, low + count)
                for at, size in pieces([(position + begin - offset, stop - begin)], FRAME_BYTES):
                    frame, target = await self._frame(page, index, at // FRAME_BYTES), at - position + offset - start
                    if len(part := frame[at % FRAME_BYTES : at % FRAME_BYTES + size]) != size:
                        raise StorageError(f"the chunk {page.chunks[index].name} is shorter than its extents")
                    data[target : target + size] = part
        return bytes(data)

    async def _page(self, volume: str, offset: int) -> Page:
        file = self._reader.manifest.files[volume]
        if file.paging is None:
            return Page(file.extents, self._reader.manifest.chunks)
        if (region := file.paging.regions.get(offset // file.paging.region_bytes)) is None:
            return Page([], [])

        async def fetch() -> Page:
            page = await self._reader.page(region)
            return Page(page.extents, page.chunks)  # The digests are most of its size.

        return await self._pages.get(region.page.name, fetch)

    async def _frame(self, page: Page, index: int, number: int) -> bytes:
        chunk, at, before = page.chunks[index], number * FRAME_BYTES, range(number - _SEQUENTIAL_FRAMES, number)
        is_sequential = all((chunk.name, each) in self._frames.tasks for each in before)
        if index and number == 1 and (chunk.name, 0) in self._frames.tasks:
            is_sequential = bool((previous := page.chunks[index - 1]).frames) and previous.name in self._chunks.tasks
        is_whole = is_sequential or not chunk.frames or chunk.name in self._chunks.tasks
        if is_whole and (whole := await self._chunks.get(chunk.name, lambda: self._reader.try_chunk(chunk))):
            return whole[at : at + FRAME_BYTES]

        async def fetch() -> bytes:  # A frame has its own checksum, so it may be intact in a damaged chunk.
            extent = (0, min(FRAME_BYTES, chunk.size_bytes - at), 0, at)
            return (await self._reader.read_extents(chunk, [extent], None))[1]

        return await self._frames.get((chunk.name, number), fetch)
