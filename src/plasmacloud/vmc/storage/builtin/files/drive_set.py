"""The drives of a storage server, and the choice of a drive for a file. Nothing here does I/O."""

import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.vmc.model.drives import MOVE_SLACK
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.storage.builtin.files.drive import Drive
from plasmacloud.vmc.storage.builtin.files.links import Links, drive_path


class VolumeRequest(NamedTuple):
    """What a VM's spec asks for one volume."""

    drive_class: str = ""
    size_bytes: int = 0


class DriveSet:
    """The drives of the server with this data directory. It is empty unless the server has further drives."""

    def __init__(self, directory: Path) -> None:
        self.links = Links(directory)
        self.all: tuple[Drive, ...] = ()
        """All drives, beginning with the data directory."""
        self.snapshots: Sequence[Snapshot] = ()
        """The records of the pool's snapshots, oldest first."""
        self.request_of: Callable[[str, str], VolumeRequest] = lambda _disk, _volume: VolumeRequest()

    def holding(self, target: Path | None) -> Drive:
        """Return the drive of a link's target. None stands for a file in the data directory."""
        path = None if target is None else drive_path(target)
        return next((drive for drive in self.all if drive.path == path), self.all[0])

    def has_failed(self, target: Path) -> bool:
        """Return whether the drive of a link's target is failing or unavailable."""
        return bool(self.all and self.holding(target).health.problem)

    def candidates(self, drive_class: str) -> list[Drive]:
        """Return the working drives of a class, or all if the server lacks the class. Raises ``OSError`` for none."""
        matching = [drive for drive in self.all if drive.has_class(drive_class)] or self.all
        if working := [drive for drive in matching if not drive.health.problem]:
            return working
        raise OSError(errno.EIO, f"the drive {matching[0].path} has failed")

    def allocate(self, request: VolumeRequest, beside: Drive | None = None) -> Path | None:
        """Return the `Drive.folder` for a new file, on the drive ``beside`` if that is suitable. Raises ``OSError``."""
        if not self.all:
            return None

        def rank(drive: Drive) -> tuple[object, ...]:
            is_small = drive.health.free_bytes < request.size_bytes
            load = drive.health.level, _load(drive, request.size_bytes)
            return drive.health.is_full, drive.draining, is_small, drive is not beside, load

        drive = min(self.candidates(request.drive_class), key=rank)
        drive.promised_bytes += request.size_bytes
        return drive.folder

    def move_target(
        self, source: Drive, drive_class: str, data_bytes: int, beside: Drive | None = None
    ) -> Drive | None:
        """Return the drive to which a file should move. It prefers ``beside``, and then the class of ``source``.

        A file that could stay moves only to a drive that remains clearly below the level of ``source``. It keeps
        its present class, and so its speed, while ``source`` is only nearly full.
        """
        level, slack = Fullness.BACKFILLFULL, 1.0
        if source.health.level and source.may_keep(drive_class):
            level, slack = min(level, source.health.level), MOVE_SLACK
            if level is Fullness.NEARFULL:
                drive_class = (beside or source).drive_class
        targets = [
            drive
            for drive in self.all
            if drive.is_usable and drive.has_class(drive_class)
            if drive.health.free_bytes - data_bytes > slack * drive.health.space.margin(level)
        ]

        def rank(drive: Drive) -> tuple[object, ...]:
            return drive is not beside, drive.drive_class != source.drive_class, _load(drive, data_bytes)

        return min(targets, key=rank, default=None)


def _load(drive: Drive, more_bytes: int) -> float:
    """Return a drive's used plus provisioned space, including ``more_bytes``, as a fraction of its size."""
    return 1 + (drive.promised_bytes + more_bytes - drive.health.free_bytes) / max(1, drive.health.total_bytes)
