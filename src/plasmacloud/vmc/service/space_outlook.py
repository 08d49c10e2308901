"""Looks ahead at the space of pools: how long it lasts, and whether a lost machine's replicas could be rebuilt."""

from collections import Counter
from collections.abc import Iterable

import msgspec

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.base.units import counted, format_size
from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.shared.disks.placement import Placement, promised_by_class


class PoolSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The space of storage servers. Every replica counts, and so does other data on their file systems.

    ``days_left`` is the time until they are full at the growth of the last week, or null without growth.
    """

    used_bytes: int
    promised_bytes: int
    days_left: float | None

    @property
    def time_left(self) -> str:
        if self.days_left is None:
            return "-"
        if self.days_left < 2:
            return f"{self.days_left * 24:.0f} h"
        return "over a year" if self.days_left > 365 else f"{self.days_left:.0f} days"


def space_of(placement: Placement, servers: Iterable[DiskServer]) -> PoolSpace:
    """Return the combined space of some servers of one pool. Those of Ceph all report the same."""
    distinct = {it.backend or it.name: it for it in sorted(servers, key=lambda it: it.total_bytes)}.values()
    usages = [usage for server in distinct for usage in server.file_systems]
    growth = sum(usage.growth_bytes_per_day or 0 for usage in usages)
    room = sum(usage.room(Fullness.FULL) for usage in usages if usage.classes)
    return PoolSpace(
        used_bytes=sum(max(0, server.total_bytes - server.free_bytes) for server in distinct),
        promised_bytes=sum(placement.loads(server.pool).promised[server.name] for server in distinct),
        days_left=round(room / growth, 2) if growth > 0 else None,
    )


class RebuildOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """The rebuild of a lost machine's ``replicas``, which hold ``data_bytes``.

    ``without_server`` and ``without_room`` count those for which no other server is suitable, or none has the space.
    ``snapshots_fit`` is a cautious estimate.
    """

    replicas: int
    data_bytes: int
    without_server: int
    without_room: int
    snapshots_fit: bool

    @property
    def sentence(self) -> str:
        replicas = f"its {counted(self.replicas, 'replica')} ({format_size(self.data_bytes)})"
        if self.without_room:
            return f"the other servers lack the room to rebuild {self.without_room} of {replicas}"
        if self.without_server:
            return f"no other server could rebuild {self.without_server} of {replicas}"
        doubt = "" if self.snapshots_fit else ", but perhaps not for all snapshots"
        return f"the other servers have room to rebuild {replicas}{doubt}"


def rebuild_outlook(placement: Placement, machine: str) -> RebuildOutlook | None:
    """Simulate the rebuild. Return None if the machine has no replica, or if a server does not report its usage."""
    servers = placement.places.servers
    disks = [copies for copies in placement.on_host(machine).values() if placement.wanted(copies.vm) > 1]
    pools = {copies.pool for copies in disks}
    if not disks or not all(it.file_systems for pool in pools for it in placement.places.active(pool).values()):
        return None
    bare, whole = SpaceLedger(servers), SpaceLedger(servers, snapshots=True)
    disks.sort(key=bare.size, reverse=True)
    outcomes = [_place(placement, copies, machine, bare) for copies in disks]
    return RebuildOutlook(
        replicas=len(disks),
        data_bytes=sum(map(bare.size, disks)),
        without_server=outcomes.count(None),
        without_room=outcomes.count(False),
        snapshots_fit=all(_place(placement, copies, machine, whole) is not False for copies in disks),
    )


def has_ample_room(placement: Placement) -> bool:
    """Return whether no rebuild can lack room, because any server could take all the replicas of any machine."""
    servers, held = placement.places.servers, Counter[str]()
    if any(it.full or any(drive.full or drive.problem for drive in it.drives) for it in servers.values()):
        return False
    space = SpaceLedger(servers)
    for copies in placement.places.copies.values():
        size = space.size(copies)
        for name in (*copies.complete, copies.joining):
            if name in placement.machines:
                held[placement.machines[name]] += size
    classes = (
        (name, each) for name, it in servers.items() for usage in it.file_systems for each in ("", *usage.classes)
    )
    most = max(held.values(), default=0)
    return all(most <= space.room(name, drive_class) for name, drive_class in classes)


def _place(placement: Placement, copies: Copies, lost: str, space: SpaceLedger) -> bool | None:
    """Add a replica to the server with the most room. Return whether it fits, or None if no server is suitable."""
    vm, taken = placement.inventory.vms.get(copies.vm), {lost, *map(placement.machines.get, copies.complete)}
    if vm is None or vm.spec is None:
        return True
    servers, promised, outcome = placement.places.active(copies.pool), promised_by_class(vm.spec, copies), None
    for name in sorted(servers, key=space.room, reverse=True):
        server = servers[name]
        if placement.machines[name] not in taken and not server.problem and placement.suits(server, vm.spec):
            outcome = placement.accepts(server, vm.spec) and space.fits(name, copies, promised)
            if outcome:
                space.add(name, copies, promised)
                break
    return outcome
