"""The bad and doubtful blocks of a VM's disks, and an operator's decision about them."""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec

from plasmacloud.vmc.model.devices import ROOT_DISK

DOUBTFUL: Final = "doubtful"
UNVERIFIED: Final = "unverified"
UNVERIFIED_ADVICE: Final = (
    "its checksums were lost, and no other replica has verified its data; start any offline storage server, "
    "or accept the data with `plasma pool bad-blocks VM --keep SERVER`"
)
UNVERIFIED_EXPORT: Final = "the exported disk is unverified, so the file may contain damage"
UNVERIFIED_HEADER: Final = "Plasma-Disk-Unverified"
DISK_BYTES_HEADER: Final = "Plasma-Disk-Bytes"
INCOMPLETE_CLONE: Final = "the clone is incomplete"
"""Begins the warning from which the CLI derives its exit code."""
_DESCRIBED_RANGES: Final = 10


class BadRange(msgspec.Struct, frozen=True, kw_only=True):
    """Adjacent blocks in one state: ``checksum mismatch``, ``unreadable``, ``copies differ`` or ``doubtful``.

    During a live restore, blocks may also be ``damaged in the backup``.
    A doubtful block can be read, but the servers in ``waits_for`` have yet to verify it after a crash.
    A whole disk is ``unverified`` while some of its checksums were derived from its data. It can be read too.
    """

    disk: str
    offset: int
    length: int
    state: str
    waits_for: tuple[str, ...] = ()


class BadBlocks(msgspec.Struct, frozen=True, kw_only=True):
    """A VM's first thousand ranges, and the counts of its 4 KiB blocks.

    ``servers`` have the in-sync replicas, beginning with the primary. A guest has used ``unverified`` blocks while they
    were doubtful. This request has overwritten ``resolved`` blocks.
    """

    ranges: list[BadRange]
    servers: tuple[str, ...]
    bad: int
    doubtful: int
    unverified: int
    resolved: int


class Resolution(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to write to the bad blocks of all disks, of one ``disk``, or of its range that contains ``offset``.

    ``accept`` takes the version on ``server``, or else on the primary. Only ``accept`` applies to doubtful blocks, and
    without an ``offset`` to an unverified disk.
    """

    action: Literal["accept", "zero"]
    server: Annotated[str, msgspec.Meta(max_length=255)] = ""
    disk: Annotated[str, msgspec.Meta(max_length=255)] = ""
    offset: Annotated[int, msgspec.Meta(ge=0)] | None = None

    def covers(self, bad: BadRange) -> bool:
        is_chosen = self.disk in ("", bad.disk) and (self.offset is None or 0 <= self.offset - bad.offset < bad.length)
        if bad.state == UNVERIFIED:
            return is_chosen and self.action == "accept" and self.offset is None
        return is_chosen and (bad.state != DOUBTFUL or self.action == "accept")


def describe_bad_ranges(volume: str, ranges: Sequence[tuple[int, int]]) -> str:
    """Describe the offsets and lengths that a copy of a volume lacks."""
    parts = [f"{length} bytes at offset {offset}" for offset, length in ranges[:_DESCRIBED_RANGES]]
    more = f", and {len(ranges) - len(parts)} more" if len(ranges) > len(parts) else ""
    return f"the disk {volume or ROOT_DISK} had bad blocks ({', '.join(parts)}{more})"
