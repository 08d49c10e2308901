"""The physical drives of a storage server, as it reports them, and the requests to drain them."""

import re
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.free_space import Fullness

DRIVE_DRAINS: Final = store_keys.VM_STATE + "drive-drains/"
"""The prefix of one empty key for each drive that is to be emptied. Users write it, and the drive's server reads it."""
ANY_CLASS: Final = "any"
"""What users write for a volume that asks for no class. It is stored as an empty string."""
MOVE_SLACK: Final = 1.25
"""An automatic move leaves its target this multiple of the free space at which the data would move away again."""
_CLASS: Final = re.compile(r"[a-z][a-z0-9-]{0,19}")


class DriveStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A directory in which a storage server keeps volumes. The first drive of a server is its data directory."""

    path: str
    drive_class: str = ""
    free_bytes: int = 0
    total_bytes: int = 0
    full: bool = False
    problem: str = ""  # why it is failing or unavailable
    draining: bool = False
    files: int = 0  # the number of its volumes, including those of snapshots
    volumes: dict[str, tuple[str, ...]] = {}  # by disk: the names of the volumes that it holds
    offline: bool = False  # its server is offline; see `known_servers`

    @property
    def state(self) -> str:
        if self.offline:
            return "offline"
        if self.problem:
            return f"failed: {self.problem}"
        if self.draining:
            return "draining" if self.files else "drained"
        return "full" if self.full else "ok"

    def has_class(self, drive_class: str) -> bool:
        """Return whether the drive satisfies a request for this class, which may be empty."""
        return drive_class in ("", self.drive_class)


class FileSystemUsage(msgspec.Struct, frozen=True, kw_only=True):
    """A file system under one or more working drives of a storage server. The sizes of disks may be minutes old."""

    mount: str
    level: Fullness = Fullness.OK
    free_bytes: int
    total_bytes: int
    margins: dict[Fullness, int]  # the free space at which each level begins
    classes: tuple[str, ...] = ("",)  # of its drives that take new data
    replicas: dict[str, int] = {}  # by disk: the allocated bytes
    snapshots: dict[str, int] = {}  # by disk: an estimate of the bytes that its snapshots add
    shared: dict[str, int] = {}  # by disk: the part of both that other disks or images hold too, if it is nearly full
    growth_bytes_per_day: int | None = None  # over the last week; None during the first hour

    def used_by(self, disk: str, *, snapshots: bool = True) -> int:
        return self.replicas.get(disk, 0) + snapshots * self.snapshots.get(disk, 0)

    def freed_by(self, disk: str) -> int:
        """Return the space that the removal of a disk and its snapshots would free."""
        return self.used_by(disk) - self.shared.get(disk, 0)

    def is_relieved_by(self, disk: str) -> bool:
        """Return whether moving a disk would free at least a tenth of the space that its copy takes."""
        return 10 * self.freed_by(disk) >= self.used_by(disk)

    def room(self, level: Fullness, slack: float = 1.0) -> int:
        """Return how much more fits before the free space falls to ``slack`` times the margin of a level."""
        return max(0, self.free_bytes - int(slack * self.margins.get(level, 0)))


class VolumeMove(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a volume that moves between two drives of one server."""

    disk: str
    volume: str
    target: str  # `DriveStatus.path`
    percent: int = 0


def drain_key(server: str, path: str) -> str:
    return f"{DRIVE_DRAINS}{server}:{path}"


def check_class(text: str) -> str:
    """Return the stored form of a drive class. Raises `ConfigError`."""
    if text and not _CLASS.fullmatch(text):
        hint = "use up to 20 lower-case letters, digits and hyphens, such as ssd or hdd"
        raise ConfigError(f"{text!r} is not a valid drive class", hint=hint)
    return "" if text == ANY_CLASS else text
