"""Accounts for the space that replicas would take on other storage servers. This is pure."""

from collections.abc import Mapping

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.storage_records import Copies, DiskServer


class SpaceLedger:
    """The `FileSystemUsage.room` of some servers, less that of the replicas which were added.

    ``promised`` is the size to which a disk may grow in each drive class that it asks for. The empty class stands for
    all drives. A server that does not report its usage has room for anything.
    """

    def __init__(
        self,
        servers: Mapping[str, DiskServer],
        level: Fullness = Fullness.BACKFILLFULL,
        slack: float = 1.0,
        *,
        snapshots: bool = False,
    ) -> None:
        self._servers, self._level, self._slack, self._snapshots = servers, level, slack, snapshots
        self._room: dict[tuple[str, str], int] = {}

    def held(self, server: str, copies: Copies, drive_class: str = "") -> int:
        """Return the space that a disk takes on a server."""
        usages = self._file_systems(server, drive_class)
        return sum(usage.used_by(copies.disk, snapshots=self._snapshots) for usage in usages)

    def size(self, copies: Copies, drive_class: str = "") -> int:
        """Return the space that a complete replica takes."""
        return max(self.held(name, copies, drive_class) for name in copies.complete)

    def room(self, server: str, drive_class: str = "") -> int:
        if (server, drive_class) not in self._room:
            usages = self._file_systems(server, drive_class)
            self._room[server, drive_class] = sum(it.room(self._level, self._slack) for it in usages if it.classes)
        return self._room[server, drive_class]

    def fits(self, server: str, copies: Copies, promised: Mapping[str, int]) -> bool:
        return all(size <= self.room(server, name) for name, size in self._missing(server, copies, promised).items())

    def add(self, server: str, copies: Copies, promised: Mapping[str, int]) -> None:
        self.reserve(server, self._missing(server, copies, promised))

    def reserve(self, server: str, sizes: Mapping[str, int]) -> None:
        """Set aside the space, by drive class, that a replica or a restore will take."""
        for name, size in sizes.items():
            self._room[server, name] = max(0, self.room(server, name) - size)

    def _missing(self, server: str, copies: Copies, promised: Mapping[str, int]) -> dict[str, int]:
        sizes = {name: min(limit, self.size(copies, name)) for name, limit in promised.items()}
        return {
            name: max(0, size - self.held(server, copies, name))
            for name, size in {**sizes, "": self.size(copies)}.items()
            if self._file_systems(server, name)
        }

    def _file_systems(self, server: str, drive_class: str) -> list[FileSystemUsage]:
        usages = self._servers[server].file_systems if server in self._servers else ()
        return [usage for usage in usages if not drive_class or drive_class in usage.classes]
