"""What a storage server has measured of the use of its drives. These figures never enter the store."""

from typing import Final

import msgspec

LOAD_OPTION: Final = 0x504C_0002
"""The private NBD option that takes a number of seconds as JSON, and returns the `LoadReport` for that period."""
LONGEST_PERIOD_S: Final = 300.0


class DriveUse(msgspec.Struct, frozen=True, array_like=True):
    """The work that one replica of a volume has given its drive."""

    busy_s: float = 0.0
    """The time in writes, syncs and guests' uncached reads."""
    syncs: int = 0
    sync_s: float = 0.0
    guest_bytes: int = 0
    resync_bytes: int = 0
    backup_bytes: int = 0
    """The bytes read from a point-in-time view: by backups, snapshots, clones and exports."""
    scrub_bytes: int = 0

    def since(self, earlier: "DriveUse") -> "DriveUse":
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(earlier), strict=True)
        return DriveUse(*(new - old for new, old in pairs))


class VolumeLoad(msgspec.Struct, frozen=True, array_like=True):
    """The use of one volume. ``stalled_s`` is the age of its disk's oldest unfinished file operation."""

    disk: str
    volume: str
    use: DriveUse
    stalled_s: float = 0.0
    began_s: float = 0.0
    """When the counters were zero, on the server's monotonic clock."""


class LoadReport(msgspec.Struct, frozen=True, kw_only=True):
    """The use of a server's volumes in the last ``took_s``. If that is 0, each has its totals."""

    took_s: float
    volumes: list[VolumeLoad]
