"""Sums of the disks that a capacity check need not place one by one. No I/O.

Nearly all disks of a large cluster are *settled*: they have all their replicas, and only add to their servers' loads.
A tally keeps their sums between checks. It catches up with the records at each use, so it is never out of date.
"""

import itertools
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.quotas import with_image_sizes
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.vm_changes import VmChanges
from plasmacloud.vmc.storage.shared.disks.placement import (
    Placement,
    SettledDisks,
    promised_by_class,
    promised_bytes,
)


class _Kind(NamedTuple):
    """What decides whether a disk is settled. ``holders`` is None if the disk has not been created."""

    pool: str
    holders: tuple[str, ...] | None
    replicas: int
    is_receiving: bool
    """Whether a new replica or a restore may still take space."""


class _Disk(NamedTuple):
    """A VM's disk. ``sized`` is its spec with the sizes of the images."""

    sized: VmSpec
    kind: _Kind
    size_bytes: int
    by_class: Counter[str]


class _Group:
    """The disks of one kind."""

    def __init__(self) -> None:
        self.vms: set[str] = set()
        self.size_bytes = 0
        self.by_class = Counter[str]()


class DiskTally:
    """The disks of a cluster, grouped by kind."""

    def __init__(self) -> None:
        self._disks: dict[str, _Disk] = {}
        self._groups: dict[_Kind, _Group] = {}
        self._changes, self._omitted = VmChanges(), set[str]()

    def placement_with(self, now: Placement, specs: Mapping[str, VmSpec]) -> Placement:
        """Return a placement that gives these specs the same verdict as one of the whole cluster would.

        Disks that do not exist yet have the sizes of their images. Of the other VMs, it has only the unsettled ones.
        """
        self._update(now, without=specs)
        pools, vms = now.inventory.pools, now.inventory.vms
        changed = {}
        for name, spec in specs.items():
            before = vms[name].spec if name in vms and now.copies_of(name) is not None else None
            changed[name] = with_image_sizes(spec, pools.get(spec.pool), before)
        settled, unsettled = dict[str, list[SettledDisks]](), set[str]()
        places = replace(now.places, copies={})  # Disks that fit anywhere need no search for partners.
        for pool in {spec.pool for spec in specs.values()}:
            settled[pool], groups = self._split(now, pool)
            own = [spec for spec in changed.values() if spec.pool == pool]
            if not _fits_anywhere(now, own, settled[pool], sum(group.size_bytes for group in groups)):
                unsettled.update(name for group in groups for name in group.vms)
                places = now.places
        sized = {name: self._disks[name].sized for name in unsettled} | changed
        listed = {name: replace(vms.get(name, Vm(name=name)), spec=sized[name]) for name in sorted(sized)}
        return Placement(replace(now.inventory, vms=listed), places, settled)

    def _split(self, now: Placement, pool: str) -> tuple[list[SettledDisks], list[_Group]]:
        """Return the pool's settled disks, and the groups of the others."""
        settled, others, servers = [], [], now.places.active(pool)
        backends = [name for name, server in servers.items() if server.backend]  # They share one capacity.
        for kind, group in self._groups.items():
            if kind.pool == pool:
                held = backends or [name for name in kind.holders or () if name in servers]
                if kind.is_receiving or len(held) < now.wanted(next(iter(group.vms))):
                    others.append(group)
                else:
                    settled.append(SettledDisks(held, len(group.vms), group.size_bytes, dict(group.by_class)))
        return settled, others

    def _update(self, now: Placement, without: Collection[str]) -> None:
        """Count the VMs of this placement. Only those whose records have been replaced are computed again."""
        self._omitted.update(without)
        vms = now.inventory.vms
        for name in itertools.chain(self._changes.advance(now.inventory, now.places.copies), self._omitted):
            if disk := self._disks.pop(name, None):
                self._count(name, disk, -1)
            if name not in without and name in vms and (spec := vms[name].spec) is not None:
                self._disks[name] = _disk_of(now, spec)
                self._count(name, self._disks[name], 1)
        self._omitted = set(without)

    def _count(self, name: str, disk: _Disk, sign: int) -> None:
        group = self._groups.get(disk.kind) or self._groups.setdefault(disk.kind, _Group())
        group.vms ^= {name}
        group.size_bytes += sign * disk.size_bytes
        group.by_class.update({drive_class: sign * size for drive_class, size in disk.by_class.items()})
        if not group.vms:
            del self._groups[disk.kind]


def _disk_of(now: Placement, stored: VmSpec) -> _Disk:
    copies = now.places.copies.get(stored.disk)
    spec = stored if copies else with_image_sizes(stored, now.inventory.pools.get(stored.pool))
    is_receiving = bool(spec.restore_bytes or (copies and copies.joining))
    kind = _Kind(spec.pool, copies.complete if copies else None, spec.replicas, is_receiving)
    return _Disk(spec, kind, promised_bytes(spec, copies), promised_by_class(spec, copies))


def _fits_anywhere(now: Placement, specs: list[VmSpec], settled: list[SettledDisks], unsettled_bytes: int) -> bool:
    """Return whether plain new disks overcommit no server, even if it also gets a replica of every unsettled disk.

    Then it does not matter where those go. The number of replicas that a new disk gets does not depend on them either.
    """
    pool = now.inventory.pools.get(specs[0].pool)
    if pool is None or any(it.disk in now.places.copies or it.drive_classes or it.restore_bytes for it in specs):
        return False
    promised, more_bytes = Counter[str](), unsettled_bytes + sum(promised_bytes(spec, None) for spec in specs)
    for disks in settled:
        for server in disks.servers:
            promised[server] += disks.size_bytes
    return not any(
        0 < server.total_bytes * min(1.0, pool.overcommit) < promised[name] + more_bytes
        for name, server in now.places.active(pool.name).items()
    )
