"""The request for a live restore, and its progress. `vmc.storage.builtin.engine.arrivals` explains how it works."""

from typing import Final, NamedTuple

import msgspec

ARRIVALS: Final = "0-arrivals"
"""The hidden volume that lists the blocks which have arrived. A disk depends on its backup while it has this volume."""
STILL_RESTORING: Final = "is still being restored from a backup"
AWAITS_BACKUP: Final = "it is waiting for blocks from its backup"
VERIFY: Final = "+verify"
"""Follows a checkpoint if the unchanged blocks must be read. Release 0.7.0 then ignores it, and fetches all blocks."""
_KIND: Final = "backup"


class LiveRestore(NamedTuple):
    """The source of a live restore. It takes the place of the snapshot ID in `VmSpec.rollback`.

    So every replica remembers it, and a restored store can neither forget nor repeat it. ``backup`` is a `hold_id`,
    and ``checkpoint`` is the point at which the disk equalled the backup, if it ever did.
    """

    backup: str
    taken_as: str
    checkpoint: str
    volumes: tuple[str, ...]
    destination: str

    def __str__(self) -> str:
        return ":".join((_KIND, *self[:3], ",".join(self.volumes), self.destination))

    @property
    def backup_name(self) -> str:
        return self.backup.rpartition("-")[0]


def parse_live_restore(rollback: str) -> LiveRestore | None:
    """Return the source in a value of `VmSpec.rollback`, or None if that does not request a live restore."""
    match rollback.split(":", 6):
        case [_, kind, backup, taken_as, checkpoint, volumes, destination] if kind == _KIND:
            return LiveRestore(backup, taken_as, checkpoint, tuple(volumes.split(",")), destination)
    return None


class RestoreProgress(msgspec.Struct, frozen=True, kw_only=True):
    """A live restore as its primary sees it. The sizes count the backup's data, and are 0 until a feeder reports."""

    rollback: str
    feeder: str = ""  # the machine that sends the backup
    done_bytes: int = 0
    total_bytes: int = 0
    problem: str = ""
