"""Reads a disk's point-in-time view from the event loop, whichever process holds that view."""

import asyncio
import contextlib
import functools
import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from plasmacloud.vmc.storage.builtin.engine.moment import Moment
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.chunks import joined
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES, Extent, Narrow
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, check_space
from plasmacloud.vmc.storage.shared.workers import in_thread

_PAGE_EXTENTS: Final = 4096
"""The extents of a large volume are sent in pages, because one long message would block the main process."""
_PROGRESS_S: Final = 0.2


class _Reader:
    """The part of a `MomentSource` that stays in the disk's process. Its methods block, except for `save`."""

    def __init__(self, moment: Moment) -> None:
        self.narrow, self.close = moment.narrow, moment.close
        self.bad_chunks, self.fingerprint = moment.bad_chunks, moment.fingerprint
        self._moment = moment
        self._listing: Iterator[Extent] = iter(())
        self._copied: dict[str, tuple[int, int]] = {}  # by volume: the bytes that are saved, and those due

    def read(self, volume: str, ranges: Sequence[Extent]) -> list[tuple[bytes, bytes]]:
        """Return the data and the CRCs in parts, which a worker can hold in the buffers that it keeps."""
        return [self._moment.read_blocks(volume, *each) for each in pieces(ranges, PART_BYTES)]

    def begin_listing(self, volume: str, changed: bool, within: Extent | None) -> None:
        listing = self._moment.changed(volume, within) if changed else self._moment.extents(volume, within)
        assert listing is not None, "the changes of this volume are not known"
        self._listing = listing

    def next_page(self) -> list[Extent]:
        return list(itertools.islice(self._listing, _PAGE_EXTENTS))

    async def save(self, paths: Mapping[str, Path]) -> None:
        def report(volume: str, done_bytes: int, total_bytes: int) -> None:
            self._copied[volume] = done_bytes, total_bytes
            check_space(paths[volume].parent, total_bytes - done_bytes)

        for volume, path in paths.items():
            await self._moment.save(volume, path, functools.partial(report, volume))

    def progress(self) -> tuple[int, int]:
        copied = list(self._copied.values())
        return sum(done for done, _ in copied), sum(total for _, total in copied)


class MomentFacts(NamedTuple):
    """The fields of a `Moment`, which never change."""

    checkpoint: str
    sizes: Mapping[str, int]
    tracked: frozenset[str]
    damaged: frozenset[str]
    unverified: frozenset[str]


class MomentSource:
    """Reads a point-in-time view for one task, which must close it. ``call`` runs a `_Reader` method by name."""

    def __init__(self, call: Callable[..., Awaitable[Any]], facts: MomentFacts) -> None:
        self.call, self.facts = call, facts
        self.checkpoint, self.sizes, self.incremental, self.damaged, self.unverified = facts

    @classmethod
    def of(cls, moment: Moment) -> Self:
        reader = _Reader(moment)
        facts = MomentFacts(moment.checkpoint, moment.sizes, moment.tracked, moment.damaged, moment.unverified)

        def call(method: str, *arguments: Any) -> Awaitable[Any]:
            return reader.save(*arguments) if method == "save" else in_thread(getattr(reader, method), *arguments)

        return cls(call, facts)

    async def extents(self, volume: str, *, changed: bool = False, within: Extent | None = None) -> list[Extent]:
        """Return sorted extents. Those of a whole volume are joined, because a large one has millions."""
        await self.call("begin_listing", volume, changed, within)
        extents: list[Extent] = []
        while page := await self.call("next_page"):
            extents += page if within else joined([extents.pop(), *page] if extents else page)
        return extents

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        return await self.read_many(volume, [(offset, length)])

    async def read_many(self, volume: str, ranges: Sequence[Extent]) -> bytes:
        return b"".join([data for data, _ in await self.call("read", volume, ranges)])

    async def read_blocks(self, volume: str, offset: int, length: int) -> tuple[bytes, bytes]:
        parts = await self.call("read", volume, [(offset, length)])
        return b"".join([data for data, _ in parts]), b"".join([crcs for _, crcs in parts])

    async def bad_chunks(self, volume: str, within: Extent | None) -> list[Extent]:
        return list(await self.call("bad_chunks", volume, within))

    async def narrow(self, request: Narrow) -> None:
        await self.call("narrow", request.volume, request.start, request.changed, request.kept)

    async def save(self, paths: Mapping[str, Path], progress: CopyProgress) -> None:
        """Write these volumes to durable files. Raises `OSError`, and `ImageRefused` if they do not fit.

        Cancelling this closes the moment, which ends the copy, and waits until nothing writes to the files.
        """
        saving, is_done = asyncio.ensure_future(self.call("save", paths)), False
        try:
            while not is_done:
                is_done = bool((await asyncio.wait({saving}, timeout=_PROGRESS_S))[0])
                progress.done_bytes, progress.total_bytes = await self.call("progress")
        except BaseException:
            await asyncio.gather(saving, self.aclose(), return_exceptions=True)
            raise
        saving.result()

    async def aclose(self) -> None:
        with contextlib.suppress(OSError):  # It is closed already, or has vanished with its worker.
            await asyncio.shield(self.call("close"))
