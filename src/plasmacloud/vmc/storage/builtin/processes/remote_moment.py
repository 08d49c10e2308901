"""The main process's access to a point-in-time view that a worker holds."""

import asyncio
import contextlib
import errno
import itertools
import secrets
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator
from operator import methodcaller
from pathlib import Path
from typing import Final, TypeVar

from plasmacloud.vmc.storage.builtin.disk.moments import Moment
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint, bind
from plasmacloud.vmc.storage.builtin.processes.messages import MomentReference
from plasmacloud.vmc.storage.builtin.processes.worker import Worker
from plasmacloud.vmc.storage.shared.chunks import Range
from plasmacloud.vmc.storage.shared.workers import in_thread

_PAGE_RANGES: Final = 4096
"""The extents of a large volume are sent in pages, because one long message would block the main process."""
_PROGRESS_S: Final = 0.2

T = TypeVar("T")


class RemoteMoment:
    """It has the methods of `Moment`, which block and raise ``OSError``."""

    def __init__(self, worker: Endpoint[Worker], reference: MomentReference) -> None:
        self._worker = worker
        self._key, self.checkpoint, self.sizes = reference

    def read(self, volume: str, offset: int, length: int) -> bytes:
        data: bytes = self._use(methodcaller("read", volume, offset, length))
        return data

    def extents(self, volume: str) -> Iterator[Range]:
        return itertools.chain.from_iterable(self._stream(bind(_pages, methodcaller("extents", volume))))

    def changed(self, volume: str) -> Iterator[Range] | None:
        if not self._use(bind(_knows_changes, volume)):
            return None
        return itertools.chain.from_iterable(self._stream(bind(_pages, methodcaller("changed", volume))))

    def narrow(self, volume: str, start: int, changed: bool) -> None:
        self._use(methodcaller("narrow", volume, start, changed))

    def save(self, volume: str, path: Path, progress: Callable[[int, int], None] | None = None) -> None:
        with contextlib.closing(self._stream(bind(_save, volume, path))) as reports:
            for done_bytes, total_bytes in reports:
                if progress is not None:
                    progress(done_bytes, total_bytes)

    def close(self) -> None:
        with contextlib.suppress(OSError):  # The temporary files have vanished with the worker.
            self._worker.wait(self._worker.call(Worker.close_moment, self._key))

    def _use(self, function: Callable[[Moment], T]) -> T:
        return self._worker.wait(self._worker.call(Worker.use_moment, self._key, function))

    def _stream(self, function: Callable[[Moment], AsyncGenerator[T, None]]) -> Generator[T, None, None]:
        worker, key = self._worker, secrets.token_hex(8)
        worker.wait(worker.call(Worker.stream_moment, key, self._key, function))
        try:
            while items := worker.wait(worker.call(Worker.next_item, key)):
                yield items[0]
        finally:
            worker.wait(worker.call(Worker.close_stream, key))


def _knows_changes(moment: Moment, volume: str) -> bool:
    return moment.changed(volume) is not None


async def _pages(
    moment: Moment, listing: Callable[[Moment], Iterable[Range] | None]
) -> AsyncGenerator[list[Range], None]:
    ranges = iter(listing(moment) or ())
    while page := await in_thread(lambda: list(itertools.islice(ranges, _PAGE_RANGES))):
        yield page


async def _save(moment: Moment, volume: str, path: Path) -> AsyncGenerator[tuple[int, int], None]:
    """Save a volume and yield the progress. Closing the generator ends the copy, and waits until nothing writes."""
    latest, is_cancelled = (0, 0), False

    def note_progress(done_bytes: int, total_bytes: int) -> None:
        nonlocal latest
        if is_cancelled:
            raise OSError(errno.ECANCELED, "the copy was cancelled")
        latest = done_bytes, total_bytes

    saving = asyncio.ensure_future(in_thread(moment.save, volume, path, note_progress))
    try:
        while not (await asyncio.wait({saving}, timeout=_PROGRESS_S))[0]:
            yield latest
        saving.result()
        yield latest
    finally:
        is_cancelled = True
        await asyncio.gather(saving, return_exceptions=True)
