"""Decides what a disk may contain, from its guests' requests alone. Nothing here comes from the product.

A sector holds its last *firm* write, or any later one. A write is firm for everybody once it was flushed, and for its
own guest once it was acknowledged. What a guest has read is firm for that guest too.

All volumes of a disk share one range of *addresses*, so that a copy must show one moment of them all.
"""

import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass

from plasmacloud.sim.kernel import current_process
from plasmacloud.sim.runtime.disk import SECTOR_BYTES
from plasmacloud.sim.violation import Violation

_KIB, _MIB = 1 << 10, 1 << 20
BLOCK_BYTES = 4 * _KIB
ROOT, DATA = VOLUMES = "", "data"
DISK_BYTES, DATA_BYTES = 192 * _MIB + 70 * _KIB, 65 * _MIB
_SPAN = 1 << 30
AREAS = {
    ROOT: (
        (0, 256 * _KIB),
        (64 * _MIB - 128 * _KIB, 256 * _KIB),
        (160 * _MIB, 192 * _KIB),
        (192 * _MIB - 64 * _KIB, 134 * _KIB),
    ),
    DATA: ((_SPAN, 128 * _KIB), (_SPAN + 64 * _MIB - 64 * _KIB, 128 * _KIB)),
}
"""The addresses that guests use. They lie around the boundaries of chunks and regions, and at the unaligned end."""
_ZEROS = {address: bytes(length) for areas in AREAS.values() for address, length in areas}


def locate(address: int) -> tuple[str, int]:
    """Return the volume of an address, and the offset in it."""
    return VOLUMES[address // _SPAN], address % _SPAN


def blocks_of(address: int, length: int) -> range:
    return range(address // BLOCK_BYTES, -(-(address + length) // BLOCK_BYTES))


def labelled(label: str, offset: int, length: int) -> bytes:
    """Return data in which each sector has a label and its own number."""
    return b"".join(f"{label} @{it}".encode().ljust(32)[-32:] * 16 for it in sectors_of(offset, length))


def sectors_of(offset: int, length: int) -> range:
    return range(offset // SECTOR_BYTES, (offset + length) // SECTOR_BYTES)


IMAGE = b"boot".ljust(510) + b"\x55\xaa" + labelled("image", SECTOR_BYTES, 160 * _KIB)


@dataclass(slots=True)
class Write:
    """A write and the virtual times of its life. ``guest`` identifies one boot of the VM."""

    guest: object
    began_s: float
    acknowledged_s: float = math.inf
    flushed_s: float = math.inf
    extent: tuple[int, int] = (0, 0)


class DiskOracle:
    """The history of a disk that was created from `IMAGE`, or from ``areas``. Its checks raise `Violation`."""

    def __init__(self, name: str, areas: Mapping[int, bytes] | None = None) -> None:
        self.name = name
        self.world = current_process().kernel.world
        self.generation = 0
        """The highest generation that has had the disk. No write of a lower one may take effect any more."""
        self.writes = 0
        self.volumes = [ROOT]
        """The volumes that are plugged in. The others hold zeros."""
        self.damaged: set[int] = set()
        """The blocks that have been damaged on a replica."""
        self.ruined: set[int] = set()
        """The damaged blocks of which no intact copy may be left, so that reading them may fail."""
        self.abandoned: set[int] = set()
        """The damaged blocks whose loss an operator has accepted. They may hold anything."""
        self.doubtful_until_s: dict[int, float] = {}
        """The damaged blocks that no in-sync replica could verify after a crash, and when that ended."""
        self.lost: set[int] = set()
        """The damaged blocks that have passed for interrupted writes in a way that the manual admits."""
        self.unverified: set[int] = set()
        """The damaged blocks that a last replica without checksums may serve. Another one must keep the original."""
        self.latest: Write | None = None
        """The last write that was acknowledged."""
        self.recent: deque[Write] = deque(maxlen=16)
        self.on_flush: Callable[[list[tuple[int, int]]], None] = lambda _extents: None
        created = Write(None, -math.inf, -math.inf, -math.inf)
        self._history = {
            sector: [(created, data)]
            for address, zeros in _ZEROS.items()
            for sector, data in _split(address, (areas or {0: IMAGE}).get(address, b"").ljust(len(zeros), b"\0"))
        }

    @property
    def areas(self) -> list[tuple[int, int]]:
        return [area for volume in self.volumes for area in AREAS[volume]]

    def begin_overwrite(self, areas: Mapping[int, bytes]) -> list[Write]:
        """Record the writes of an operation such as a rollback, which either `flush` or `withdraw` concludes."""
        return list(filter(None, [self.begin_write(None, self.generation, *area) for area in areas.items()]))

    def allow_return_to(self, since_s: float) -> None:
        """Let each sector return to any content that it has had since then, because an operator accepts that loss."""
        write = Write(None, self.world.now_s)
        for history in self._history.values():
            first = max(at for at, (each, _) in enumerate(history) if each.flushed_s <= since_s)
            history += [(write, data) for _, data in history[first:-1]]

    def adopt(self, areas: Mapping[int, bytes], *, has_crashed: bool) -> None:
        """Make the contents of a promoted replica firm.

        If it ``has_crashed``, it may still settle a sector from another replica, as long as no write to it was flushed.
        """
        unsettled = {}
        for sector, part in (each for area in areas.items() for each in _split(*area)) if has_crashed else ():
            writes = [each for at, each in enumerate(self._history[sector]) if each[0].extent[1] or not at]
            first = max(at for at, (write, _) in enumerate(writes) if write.flushed_s < math.inf)
            if part in (contents := [data for _, data in writes[first:]]):
                unsettled[sector] = [data for data in contents if data != part]
        self.flush(self.begin_overwrite(areas))
        write = Write(None, self.world.now_s)
        for sector, contents in unsettled.items():
            self._history[sector] += [(write, data) for data in contents]

    def abandon_damage(self) -> None:
        """Stop judging the damaged blocks, because it is no longer known which of their copies count."""
        self.abandoned |= self.damaged
        self.ruined |= self.damaged

    def withdraw(self, writes: Iterable[Write]) -> None:
        """Forget writes that were certainly never requested."""
        for write in writes:
            for sector in sectors_of(*write.extent):
                self._history[sector] = [each for each in self._history[sector] if each[0] is not write]

    def fence(self, generation: int) -> None:
        self.generation = max(self.generation, generation)

    def begin_write(self, guest: object, generation: int, offset: int, data: bytes) -> Write | None:
        """Record a write that is about to be sent, or return None if it has to be refused."""
        self.writes += 1
        if generation < self.generation:
            return None
        write = Write(guest, self.world.now_s, extent=(offset, len(data)))
        self.recent.append(write)
        for sector, part in _split(offset, data):
            self._history[sector].append((write, part))
        return write

    def acknowledge(self, write: Write | None) -> Write:
        if write is None:
            raise Violation("one-writer", f"a guest of {self.name} wrote after the fence of {self.generation}")
        write.acknowledged_s, self.latest = self.world.now_s, write
        return write

    def flush(self, writes: Iterable[Write]) -> None:
        """Record that a guest was told that these writes are durable."""
        if new := [write for write in writes if write.flushed_s == math.inf]:
            for write in new:
                write.flushed_s = self.world.now_s
            self.on_flush([write.extent for write in new])

    def flushed_s(self, offset: int, length: int) -> float:
        """Return since when a range has been at rest, which is minus infinity if no guest has written to it."""
        return max(self._history[sector][-1][0].flushed_s for sector in sectors_of(offset, length))

    def was_written(self, block: int, from_s: float, until_s: float) -> bool:
        """Return whether a write to a block began between these times."""
        writes = (it for sector in sectors_of(block * BLOCK_BYTES, BLOCK_BYTES) for it, _ in self._history[sector])
        return any(write.extent[1] and from_s <= write.began_s <= until_s for write in writes)

    def check_read(self, guest: object, offset: int, data: bytes) -> None:
        """Judge a read during which the guest has not written to its range."""
        now_s = self.world.now_s
        for sector, part in _split(offset, data):
            last, expected = self._history[sector][-1]
            if part != expected or (last.guest is not guest and last.flushed_s > now_s):
                self._origin("a guest's read", sector, part, guest, (now_s, now_s))
                if sector * SECTOR_BYTES // BLOCK_BYTES not in self.unverified:  # A repair may change what was read.
                    self._history[sector].append((Write(guest, now_s, now_s), part))

    def check_replica(self, what: str, areas: Mapping[int, bytes]) -> None:
        """Check that a replica's file has all flushed writes, apart from injected damage."""
        now_s = self.world.now_s
        for offset, data in areas.items():
            for sector, part in _split(offset, data):
                if part != self._history[sector][-1][1] and not self._is_damaged(sector):
                    self._origin(what, sector, part, None, (now_s, now_s))

    def check_copy(
        self, what: str, areas: Mapping[int, bytes], from_s: float, until_s: float, lacking: Container[int] = ()
    ) -> None:
        """Check that a copy of the `AREAS`, by address, shows the disk at one moment between these times.

        ``lacking`` holds the sectors that the copy declares as missing.
        """
        survivor = self.latest.guest if self.latest and self.latest.began_s > until_s else None
        parts = [each for offset, data in {**_ZEROS, **areas}.items() for each in _split(offset, data)]
        parts = [(sector, data) for sector, data in parts if sector not in lacking]
        origins = [self._origin(what, *each, survivor, (from_s, until_s)) for each in parts]
        # A guest's read shows data that was there before, so only a write tells the moment of the copy.
        newest_s = max(it.began_s for it in origins if it.guest is None or it.extent[1])
        for each in parts if newest_s > from_s else ():
            self._origin(what, *each, survivor, (newest_s, until_s))

    def _is_damaged(self, sector: int) -> bool:
        return sector * SECTOR_BYTES // BLOCK_BYTES in self.damaged

    def _origin(self, what: str, sector: int, data: bytes, guest: object, period: tuple[float, float]) -> Write:
        """Return the oldest write that explains a sector's data at some time of a period."""
        origin, history, (from_s, until_s) = None, self._history[sector], period
        for write, expected in reversed(history):
            if expected == data and write.began_s <= until_s:
                origin = write
            if write.flushed_s <= from_s or (write.guest is guest and write.acknowledged_s <= from_s):
                break
        if origin is not None:
            return origin
        times = [each.began_s for each, written in history if written == data]
        if (block := sector * SECTOR_BYTES // BLOCK_BYTES) in self.abandoned:
            return history[0][0]
        # Later reads and restores only repeat such data.
        is_unwritten = all(
            it.began_s > until_s and (it.guest is None or not it.extent[1]) for it, other in history if other == data
        )
        if is_unwritten and block in self.unverified:
            return write
        if is_unwritten and (block in self.lost or from_s <= self.doubtful_until_s.get(block, -math.inf)):
            if from_s == until_s:  # Only a guest's read ends a doubt.
                self.lost.add(block)
            return write
        if times and times[0] < write.began_s and write.flushed_s <= from_s:
            rule = "flushed-write-kept"
        else:
            rule = "damage-detected" if self._is_damaged(sector) and not times else "right-data"
        volume, offset = locate(sector * SECTOR_BYTES)
        place = f"offset {offset} of {self.name}/{volume or 'root'}"
        raise Violation(rule, f"{what} has {_describe(data)} at {place}, instead of {_describe(expected)}")


def _split(offset: int, data: bytes) -> Iterator[tuple[int, bytes]]:
    return enumerate([data[at : at + SECTOR_BYTES] for at in range(0, len(data), SECTOR_BYTES)], offset // SECTOR_BYTES)


def _describe(data: bytes) -> str:
    if data != data[:32] * 16:
        return "the boot sector" if IMAGE.startswith(data) else "damaged data"
    return repr(data[:32].decode(errors="replace").strip()) if any(data) else "zeros"
