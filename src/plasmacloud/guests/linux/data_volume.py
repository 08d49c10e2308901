"""The layout of the reference workload's data volume, and the code that reads such a volume.

The guest uses the volume as a raw device. At its first boot it spreads *cold data* over it, which never changes again.
Before some transactions it writes and flushes a *block*, so the acknowledgement of a transaction covers its block too.
Every sector holds a label that says which write it belongs to, padded with spaces.

The cold data is 48 MiB in twelve extents. A block of 4 KiB precedes every 5th transaction, in a ring of 256, and a
block of 1 MiB precedes every 20th, in a ring of 12. Only 61 MiB of the volume are therefore ever written.

Only a guest with this volume uses its NIC. It gets an address by DHCP and, from each boot's first commit, answers each
line on TCP port 7000 with its newest ``COMMIT`` line. The console command ``measure`` writes and reads 64 MiB, makes
200 commits, and prints the three times in hundredths of a second.
"""

import os
import re
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests.linux.boot_area import SECTOR_BYTES
from plasmacloud.guests.linux.console import Commit

VOLUME_NAME: Final = "plasma-lab-data"
"""The guest runs the reference workload only if its second disk has this serial number."""
VOLUME_BYTES: Final = 1 << 40
"""The size in the lab's scenarios. The workload also runs on any other whole number of GiB."""

COLD_EXTENTS: Final = 12
COLD_EXTENT_BYTES: Final = 4 << 20
COLD_STRIDE_BYTES: Final = 80 << 30
"""Extent N, counted from 1, begins at N times this offset. On a volume of another size, the stride is proportional."""
COLD_BYTES: Final = COLD_EXTENTS * COLD_EXTENT_BYTES

_BLOCK_LABEL: Final = re.compile(rb"transaction (\d+) boot (\d+) *")


class Ring(msgspec.Struct, frozen=True, kw_only=True):
    """Slots for blocks of one size, which are overwritten in turn. Every ``period``-th transaction has a block."""

    offset: int
    block_bytes: int
    slots: int
    period: int

    def offset_of(self, number: int) -> int:
        """Return where the block of a transaction is written."""
        return self.offset + number // self.period % self.slots * self.block_bytes

    def must_hold(self, number: int, last_commit: int) -> bool:
        """Return whether a transaction has a block that cannot have been overwritten yet.

        The block of the transaction after ``last_commit`` may already be on the volume, completely or in part.
        """
        return number % self.period == 0 and number + self.period * self.slots > last_commit + 1


RINGS: Final = (
    Ring(offset=0, block_bytes=4 << 10, slots=256, period=5),
    Ring(offset=1 << 20, block_bytes=1 << 20, slots=12, period=20),
)


class RingReport(msgspec.Struct, frozen=True):
    """The transactions whose blocks are complete and in the right slot."""

    ring: Ring
    intact: tuple[Commit, ...]


class VolumeReport(msgspec.Struct, frozen=True):
    """The contents of a data volume. ``damaged_extents`` has the numbers of the cold extents with a wrong byte."""

    rings: tuple[RingReport, ...]
    damaged_extents: tuple[int, ...] = ()


def inspect_volume(path: Path, size_bytes: int = VOLUME_BYTES) -> VolumeReport:
    """Read a raw data volume. Damage is reported, and a missing file counts as empty. Raises `OSError`."""
    stride_bytes = COLD_STRIDE_BYTES * size_bytes // VOLUME_BYTES
    with open(path if path.exists() else os.devnull, "rb") as volume:
        damaged = tuple(
            extent
            for extent in range(1, COLD_EXTENTS + 1)
            if os.pread(volume.fileno(), COLD_EXTENT_BYTES, extent * stride_bytes)
            != _filled(b"cold extent %d" % extent, COLD_EXTENT_BYTES)
        )
        return VolumeReport(tuple(_inspect_ring(volume.fileno(), ring) for ring in RINGS), damaged)


def _inspect_ring(descriptor: int, ring: Ring) -> RingReport:
    intact = []
    for slot in range(ring.slots):
        offset = ring.offset + slot * ring.block_bytes
        block = os.pread(descriptor, ring.block_bytes, offset)
        label = _BLOCK_LABEL.fullmatch(block[:SECTOR_BYTES])
        if label and block == _filled(label[0], ring.block_bytes) and ring.offset_of(int(label[1])) == offset:
            intact.append(Commit(int(label[1]), int(label[2])))
    return RingReport(ring, tuple(intact))


def _filled(label: bytes, size_bytes: int) -> bytes:
    return label.ljust(SECTOR_BYTES) * (size_bytes // SECTOR_BYTES)
