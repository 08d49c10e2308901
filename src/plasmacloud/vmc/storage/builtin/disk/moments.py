"""Uses a disk's point-in-time view, whose methods block, from the event loop."""

import asyncio
import contextlib
import errno
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import Path
from typing import Protocol, TypeVar

from plasmacloud.vmc.storage.shared.images.protocol import Extent, ImageRefused, Narrow
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, check_space

T = TypeVar("T")


class Moment(Protocol):
    """All volumes of a disk at one point in time. Its methods block, and raise `OSError`."""

    @property
    def sizes(self) -> Mapping[str, int]: ...
    @property
    def checkpoint(self) -> str: ...
    def read(self, volume: str, offset: int, length: int) -> bytes: ...
    def extents(self, volume: str) -> Iterable[Extent]: ...
    def changed(self, volume: str) -> Iterable[Extent] | None: ...
    def save(self, volume: str, path: Path, progress: Callable[[int, int], None] | None = None) -> None: ...
    def narrow(self, volume: str, start: int, changed: bool) -> None: ...
    def close(self) -> None: ...


class MomentSource:
    """A `VolumeSource` for a moment. A cancelled call waits for its thread, so that the moment can then be closed."""

    def __init__(self, moment: Moment) -> None:
        self.sizes = moment.sizes
        self.checkpoint = moment.checkpoint
        self.incremental = frozenset[str]()
        self._moment = moment
        self._changes: dict[str, list[Extent]] = {}
        self._cancelled = threading.Event()

    async def find_changes(self) -> None:
        """Read the change log, which sets ``incremental``."""
        for volume in self.sizes:
            if (changed := await self._call(self._changed, volume)) is not None:
                self._changes[volume] = changed
        self.incremental = frozenset(self._changes)

    async def extents(self, volume: str, *, changed: bool = False) -> list[Extent]:
        return self._changes[volume] if changed else await self._call(lambda: list(self._moment.extents(volume)))

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        return await self._call(self._moment.read, volume, offset, length)

    async def narrow(self, request: Narrow) -> None:
        await self._call(self._moment.narrow, request.volume, request.start, request.changed)

    async def save(self, paths: Mapping[str, Path], progress: CopyProgress) -> None:
        """Write these volumes to durable files. Raises `OSError`, and `ImageRefused` if they do not fit."""
        for volume, path in paths.items():
            await self._call(self._save, volume, path, progress)

    def _changed(self, volume: str) -> list[Extent] | None:
        changed = self._moment.changed(volume)
        return None if changed is None else list(changed)

    def _save(self, volume: str, path: Path, progress: CopyProgress) -> None:
        before_bytes = progress.total_bytes

        def report(done_bytes: int, total_bytes: int) -> None:
            if self._cancelled.is_set():
                raise OSError(errno.ECANCELED, "the copy was cancelled")
            progress.done_bytes, progress.total_bytes = before_bytes + done_bytes, before_bytes + total_bytes
            check_space(path.parent, total_bytes - done_bytes)

        self._moment.save(volume, path, report)

    async def _call(self, function: Callable[..., T], *arguments: object) -> T:
        running = asyncio.ensure_future(asyncio.to_thread(function, *arguments))
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            self._cancelled.set()
            with contextlib.suppress(OSError, ImageRefused):
                await running
            raise


@contextlib.asynccontextmanager
async def using(moment: Moment) -> AsyncIterator[MomentSource]:
    """Yield a source for a moment, and close the moment afterwards."""
    try:
        yield MomentSource(moment)
    finally:
        await asyncio.to_thread(moment.close)
