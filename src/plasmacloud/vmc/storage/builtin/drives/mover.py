"""Finds the files that are on a draining or nearly full drive or on the wrong class, and moves them one at a time."""

import asyncio
import contextlib
import errno
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.drives import VolumeMove
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.drives import bookmarks
from plasmacloud.vmc.storage.builtin.drives.bookmarks import Bookmark
from plasmacloud.vmc.storage.builtin.drives.move import Move
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.drive import Drive
from plasmacloud.vmc.storage.builtin.files.drive_set import DriveSet
from plasmacloud.vmc.storage.builtin.files.health import CHECK_S
from plasmacloud.vmc.storage.builtin.files.snapshot_files import similar_files, volume_of_file
from plasmacloud.vmc.storage.shared.images.volume_io import Verifier
from plasmacloud.vmc.storage.shared.workers import in_thread

_RETRY_S: Final = 30.0
_ATTEMPTS: Final = 3
"""After this many failures a disk counts as stranded, which may move its whole replica to another server."""
_UNWANTED_S: Final = 120.0
"""An unfinished copy is deleted once its file has not been due to move for this long. A restart takes less."""

log = get_logger("pool")


class _Misplaced(NamedTuple):
    """A file that should leave ``source``. ``disk`` is empty unless it is the volume of a replica."""

    path: Path
    source: Drive
    drive_class: str = ""
    disk: str = ""
    volume: str = ""
    beside: Drive | None = None  # for a snapshot: the drive of its volume


class _Failure(NamedTuple):
    attempts: int = 0
    retry_at: float = 0.0
    problem: str = ""


class Mover:
    """Moves misplaced files between drives. ``moving`` and ``stranded`` are published in `DiskServer`."""

    def __init__(self, drives: DriveSet, disks: Mapping[str, DiskHandle], limit: RateLimit, verifier: Verifier) -> None:
        self.moving: VolumeMove | None = None
        self.stranded: dict[str, str] = {}
        self._drives, self._disks, self._limit = drives, disks, limit
        self._verifier = verifier
        self._failures: dict[_Misplaced, _Failure] = {}
        self._bookmarks: dict[Path, Bookmark] = {}
        self._wanted_at: dict[Path, float] = {}  # by file with a bookmark

    async def run(self) -> None:
        while True:
            self._bookmarks = {}
            with contextlib.suppress(OSError):  # Moves must also work without bookmarks.
                await self._review_bookmarks()
            if (chosen := self._choose()) is None:
                await asyncio.sleep(CHECK_S)
            else:
                await self._move(*chosen)

    async def _review_bookmarks(self) -> None:
        links, now, due = self._drives.links, time.monotonic(), {file.path for file in self._failures}
        found = await in_thread(bookmarks.load, links)
        self._wanted_at = {path: now if path in due else self._wanted_at.get(path, now) for path in found}
        for path, bookmark in found.items():
            target = next((drive for drive in self._drives.all if drive.folder == bookmark.target), None)
            if target is None or not target.is_usable or now > self._wanted_at[path] + _UNWANTED_S:
                await in_thread(bookmarks.remove, links, bookmark.token)
            elif not links.is_held(bookmark.token):  # Otherwise the thread of a cancelled move may still write to it.
                self._bookmarks[path] = bookmark

    def _target(self, file: _Misplaced, data_bytes: int) -> Drive | None:
        """Return the drive to move a file to. One with an unfinished copy is preferred, as it needs less space."""
        drives = self._drives
        if (bookmark := self._bookmarks.get(file.path)) is not None:
            begun = next(drive for drive in drives.all if drive.folder == bookmark.target)
            if drives.move_target(file.source, file.drive_class, data_bytes - bookmark.copied_bytes, begun) is begun:
                return begun
        return drives.move_target(file.source, file.drive_class, data_bytes, file.beside)

    def _misplaced(self) -> Iterator[_Misplaced]:
        """Yield the files that should move: the volumes, largest first, and the snapshots.

        A volume that has left a nearly full drive frees little until its snapshots follow, so those come first.
        A draining drive may be about to fail, so its snapshots come last.
        """
        volumes = []
        for disk in self._disks.values():
            for name, path in disk.volumes().items():
                source = self._drives.holding(disk.file_status().linked.get(name))
                drive_class = self._drives.request_of(disk.name, name).drive_class
                volumes.append(_Misplaced(path, source, drive_class, disk.name, name))
        places = {(it.disk, it.volume): it.source for it in volumes}
        snapshots = [
            file
            for source in self._drives.all
            if (source.draining or source.health.level) and not source.health.problem
            for file in self._stored_files(source, places)
        ]
        yield from (file for file in snapshots if not file.source.draining)
        for file in sorted(volumes, key=lambda it: -it.source.files.get(it.path, 0)):
            health = file.source.health
            if (health.level or not file.source.may_keep(file.drive_class)) and not health.problem:
                yield file
        yield from (file for file in snapshots if file.source.draining)

    def _stored_files(self, source: Drive, drives: Mapping[tuple[str, str], Drive]) -> Iterator[_Misplaced]:
        """Yield the snapshot files that should leave ``source``, newest first, so that their copies share blocks."""
        known = {it.id: (age, it.disk) for age, it in enumerate(reversed(self._drives.snapshots))}
        # The others wait, because those of a replica that leaves this server need not move.
        is_emptied = source.draining and source not in drives.values()
        files = ((*known.get(path.parent.name, (0, "")), path) for path in source.files if _is_immutable(path))
        for _, disk, path in sorted(files):
            beside = drives.get((disk, volume_of_file(path)))
            if is_emptied or beside not in (None, source):
                yield _Misplaced(path, source, beside=beside)

    def _choose(self) -> tuple[_Misplaced, Drive] | None:
        now, chosen, stranded = time.monotonic(), None, {}
        self._failures = {file: self._failures.get(file, _Failure()) for file in self._misplaced()}
        for file, failure in sorted(self._failures.items(), key=lambda item: item[1].retry_at):
            if (data_bytes := file.source.files.get(file.path)) is None:
                continue  # It is too new to have been measured.
            target = self._target(file, data_bytes)
            problem = failure.problem if failure.attempts >= _ATTEMPTS else ""
            if target is None:
                kind = f"{file.drive_class} drive" if file.drive_class else "drive"
                problem = f"no other {kind} is available that has enough free space"
            elif now >= failure.retry_at:
                chosen = chosen or (file, target)
            if problem and not file.source.may_keep(file.drive_class):
                stranded[file.disk or f"snapshots on {file.source.path}"] = problem
        self.stranded = stranded
        return chosen

    async def _move(self, file: _Misplaced, target: Drive) -> None:
        data_bytes = file.source.files[file.path]
        fields = {"file": str(file.path), "source": str(file.source.path), "target": str(target.path)}
        log.info("moving a volume to another drive", **fields)
        progress = self._begin(file, target)
        try:
            async for copied_bytes in progress:
                if not target.is_usable or file not in self._misplaced():
                    return  # The thread is not awaited, because a hung drive must not hold up the other moves.
                percent = min(99, 100 * copied_bytes // max(1, data_bytes))
                if file.disk:
                    self.moving = VolumeMove(
                        disk=file.disk, volume=file.volume, target=str(target.path), percent=percent
                    )
            log.info("moved a volume to another drive", **fields)
        except OSError as error:
            log.warning("cannot move a volume to another drive; retrying", **fields, error=str(error))
            if error.errno not in (errno.ECANCELED, errno.ECONNRESET):  # The end of a worker is no fault of a drive.
                attempts = self._failures[file].attempts + (error.errno != errno.EBUSY)
                problem = f"the copy to {target.path} failed: {error.strerror}"
                self._failures[file] = _Failure(attempts, time.monotonic() + _RETRY_S, problem)
        finally:
            self.moving = None
            await progress.aclose()
        await asyncio.sleep(CHECK_S)  # The drives are measured again meanwhile.

    def _begin(self, file: _Misplaced, target: Drive) -> AsyncGenerator[int, None]:
        bookmark = self._bookmarks.get(file.path)
        if file.disk:
            return self._disks[file.disk].stream(_move_volume, file.volume, target.folder, bookmark)
        move = Move(self._drives.links, target.folder, self._limit, bookmark)
        verifier = None if file.path.parent.name == "disks" else self._verifier  # Files set aside have no checksums.
        similar = similar_files(file.path, self._drives.snapshots)
        return _execute(move, lambda: move.stored_file(file.path, verifier, similar))


def _move_volume(disk: Disk, name: str, folder: Path | None, bookmark: Bookmark | None) -> AsyncGenerator[int, None]:
    move, files = Move(disk.pool.files.drives.links, folder, disk.pool.limit, bookmark), disk.replica.files

    def work() -> None:
        if (volume := files.group.volumes.get(name)) is not None:
            volume.file()
            if not (files.metadata.copied or disk.may_settle):  # An unreadable block would be carried over as bad.
                raise OSError(errno.EBUSY, "the replicas have not been compared since a crash")
            move.volume(files, name, volume)

    return _execute(move, work)


async def _execute(move: Move, work: Callable[[], None]) -> AsyncGenerator[int, None]:
    """Do the work of a move in a thread, and yield the copied bytes periodically. Closing this cancels the move."""
    running = asyncio.ensure_future(in_thread(work))
    try:
        while not (await asyncio.wait({running}, timeout=CHECK_S))[0]:
            yield move.copied_bytes
        running.result()
    finally:
        move.cancelled = True
        running.cancel()


def _is_immutable(path: Path) -> bool:
    """Return whether a file belongs to a finished snapshot, or was set aside."""
    return path.suffix != ".raw" if path.parent.name == "disks" else not path.parent.suffix
