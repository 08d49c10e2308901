"""A read-only view of all volumes of a disk at one point in time, while the guest keeps writing.

Where the file system has reflinks, the view is a clone of each file. Elsewhere, each chunk is copied to a temporary
file before it is first overwritten. If that fails, the view fails, and the guest's write goes ahead.
"""

import contextlib
import fcntl
import os
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.files.durable_file import durable_file
from plasmacloud.vmc.storage.engine.chunks import (
    CHUNK_BYTES,
    REGION_BYTES,
    Range,
    chunks_of,
    extents,
    read_at,
    runs,
    sparse_parts,
    write_at,
)
from plasmacloud.vmc.storage.engine.volume import Volume

_FICLONE: Final = 0x40049409
_observing = threading.Lock()


def checkpoint_text(checkpoint: int) -> str:
    return f"{checkpoint:016x}"


def parse_checkpoint(text: str) -> int:
    """Return the ID of a checkpoint, or 0 if the text is not one."""
    try:
        return int(text, 16)
    except ValueError:
        return 0


class VolumeView:
    """One volume as it is now. It must be created under the write lock. Methods raise ``OSError``."""

    def __init__(self, volume: Volume, since: int = 0) -> None:
        self.size_bytes = volume.size_bytes
        self.changed: list[Range] | None = None
        if since and since in volume.checkpoints():
            written = (chunk for region in volume.regions(since) for chunk in volume.chunks(since, region))
            self.changed = list(runs(written, self.size_bytes))
        self._volume = volume
        self._live = volume.file()
        self._kept = tempfile.TemporaryFile(dir=volume.path.parent, buffering=0)  # noqa: SIM115 - until `close`
        self._lock = threading.Lock()
        self._error: OSError | None = None
        self._is_clone = _clone(self._live.fileno(), self._kept.fileno())
        self._preserved = bytearray(0 if self._is_clone else -(-self.size_bytes // CHUNK_BYTES))
        if not self._is_clone:
            with _observing:
                volume.observers = (*volume.observers, self)

    def preserve(self, offset: int, length: int) -> None:
        chunks = chunks_of(offset, length)
        with self._lock:
            try:
                start = chunks.start
                while self._error is None and (start := self._preserved.find(0, start, chunks.stop)) >= 0:
                    stop = self._preserved.find(1, start, chunks.stop)
                    stop = min(chunks.stop, len(self._preserved)) if stop < 0 else stop
                    for at, count in self._allocated(self._live.fileno(), start * CHUNK_BYTES, stop * CHUNK_BYTES):
                        write_at(self._kept.fileno(), at, count, read_at(self._live.fileno(), at, count))
                    self._preserved[start:stop] = b"\1" * (stop - start)
            except OSError as error:
                self._error = error

    def read(self, offset: int, length: int) -> bytes:
        with self._lock:
            self._check()
            if self._is_clone or not length:
                return read_at(self._kept.fileno(), offset, length)
            parts = []
            for chunk in chunks_of(offset, length):
                start, end = max(offset, chunk * CHUNK_BYTES), min(offset + length, (chunk + 1) * CHUNK_BYTES)
                source = self._live if self._preserved[chunk : chunk + 1] == b"\0" else self._kept
                parts.append(read_at(source.fileno(), start, end - start))
            return b"".join(parts)

    def extents(self) -> Iterator[Range]:
        for start in range(0, self.size_bytes, REGION_BYTES):
            with self._lock:
                self._check()
                files = (self._kept,) if self._is_clone else (self._kept, self._live)
                found = [each for file in files for each in extents(file.fileno(), start, start + REGION_BYTES)]
            yield from runs(sorted({chunk for each in found for chunk in chunks_of(*each)}), self.size_bytes)

    def save(self, path: Path, progress: Callable[[int, int], None] | None) -> None:
        with durable_file(path) as target:
            if self._is_clone and _clone(self._kept.fileno(), target.fileno()):
                return
            target.truncate(self.size_bytes)
            ranges, done = list(self.extents()), 0
            total = sum(length for _, length in ranges)
            for offset, length in ranges:
                for part in sparse_parts(offset, self.read(offset, length)):
                    if part[2] is not None:
                        write_at(target.fileno(), *part)
                done += length
                if progress is not None:
                    progress(done, total)

    def close(self) -> None:
        with _observing:
            self._volume.observers = tuple(each for each in self._volume.observers if each is not self)
        with self._lock, contextlib.suppress(OSError):
            self._error = OSError("the point-in-time view is closed")
            self._kept.close()

    def _allocated(self, descriptor: int, start: int, end: int) -> Iterator[Range]:
        found = {chunk for each in extents(descriptor, start, end) for chunk in chunks_of(*each)}
        return runs(sorted(found), self.size_bytes)

    def _check(self) -> None:
        if self._error is not None:
            raise OSError(*self._error.args)
        self._volume.file()  # raises if a failed sync has made its content uncertain


class Moment:
    """All volumes of a disk at ``checkpoint``. The methods block, and raise ``OSError``."""

    def __init__(self, checkpoint: int, views: Mapping[str, VolumeView]) -> None:
        self.checkpoint = checkpoint_text(checkpoint)
        self.sizes = {name: view.size_bytes for name, view in views.items()}
        self._views = views

    def read(self, volume: str, offset: int, length: int) -> bytes:
        return self._views[volume].read(offset, length)

    def extents(self, volume: str) -> Iterator[Range]:
        """Yield, in ascending order, the ranges of at most 1 MiB outside which the volume is zero."""
        return self._views[volume].extents()

    def changed(self, volume: str) -> Iterator[Range] | None:
        """Return the ranges written since the checkpoint that the capture named, or None if they are unknown."""
        ranges = self._views[volume].changed
        return None if ranges is None else iter(ranges)

    def save(self, volume: str, path: Path, progress: Callable[[int, int], None] | None = None) -> None:
        """Write a volume durably to a new sparse file. ``progress`` gets the bytes done and their total."""
        self._views[volume].save(path, progress)

    def close(self) -> None:
        """Release the temporary files."""
        for view in self._views.values():
            view.close()


def _clone(source: int, target: int) -> bool:
    """Make ``target`` a reflink of ``source``, and return whether the file system could do that."""
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError:
        os.ftruncate(target, 0)
        return False
    return True
