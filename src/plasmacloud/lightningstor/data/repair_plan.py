"""Pure planning of the repairs that put one stripe's pieces where they belong.

A piece is surplus only if a complete set exists on separate machines, so nothing is removed while others are missing.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from plasmacloud.lightningstor.layout import one_of_each_server
from plasmacloud.lightningstor.records import ObjectDisk

Holding = tuple[ObjectDisk, int]
"""A disk and the number of a shard on it."""


class RepairPlan(NamedTuple):
    """The repairs for one stripe. ``surplus`` may be removed once all of ``keep`` and ``make`` are confirmed."""

    keep: list[Holding]
    make: list[Holding]
    surplus: list[Holding]


def plan_repair(
    shards: Sequence[int],
    held: Collection[Holding],
    ranking: Sequence[ObjectDisk],
    free_bytes: Mapping[str, int],
    awaited: Collection[str],
) -> RepairPlan:
    """Plan which pieces of a stripe to keep, create and remove.

    ``shards`` lists a complete set (all 0 for copies). ``free_bytes`` covers the disks that reported their contents.
    ``awaited`` are offline disks that keep their place for now.
    """
    holders = {disk.id for disk, _ in held}
    fit = (disk for disk in ranking if disk.id in holders or disk.id in awaited or free_bytes.get(disk.id))
    homes = one_of_each_server(disk for disk in fit if not disk.leaving)[: len(shards)]
    present = [disk for disk in homes if disk.id not in awaited]
    keep = spread(shards, [each for each in held if each[0] in present])
    missing = list(shards)
    for _, shard in keep:
        missing.remove(shard)
    missing.sort(key=lambda shard: any(shard == other for _, other in held))  # shards with no copy come first
    empty = [disk for disk in present if all(disk != holder for holder, _ in keep)]
    complete = len(present) == len(shards)
    surplus = [each for each in held if each not in keep] if complete else []
    return RepairPlan(keep, list(zip(empty, missing, strict=False)), surplus)


def spread(shards: Sequence[int], held: Collection[Holding]) -> list[Holding]:
    """Return the largest part of a complete set held on distinct servers (maximum matching by augmenting paths)."""
    chosen: dict[str, tuple[int, Holding]] = {}

    def place(slot: int, seen: set[str]) -> bool:
        for disk, shard in held:
            if shard == shards[slot] and disk.server not in seen:
                seen.add(disk.server)
                if disk.server not in chosen or place(chosen[disk.server][0], seen):
                    chosen[disk.server] = slot, (disk, shard)
                    return True
        return False

    for slot in range(len(shards)):
        place(slot, set())
    return [holding for _, holding in chosen.values()]


def zones_needed(held: Collection[Holding], to_read: int) -> list[str]:
    """Return the zones without which a stripe has fewer than ``to_read`` different shards."""
    zones = {disk.zone for disk, _ in held if disk.zone}
    return [zone for zone in zones if len({shard for disk, shard in held if disk.zone != zone}) < to_read]
