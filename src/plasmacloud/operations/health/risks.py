"""Single points of failure: the hosts, storage servers and store members that the cluster cannot lose now."""

from collections import defaultdict
from enum import Enum

import msgspec

from plasmacloud.operations.health.snapshot import Snapshot, StoreHealth
from plasmacloud.vmc.service.protection import join_names, vms_without_failover


class Kind(Enum):
    """The role in which a machine is at risk. One machine may have several roles, under different names."""

    HOST = "host"
    DISKS = "disks"
    STORE = "store"


class Risk(msgspec.Struct, frozen=True, kw_only=True):
    """A ``machine`` that the cluster cannot lose, and ``why``. ``vms`` lists the affected VMs; empty means all."""

    kind: Kind
    machine: str
    why: str
    vms: tuple[str, ...] = ()


def find_risks(snapshot: Snapshot) -> list[Risk]:
    """Return all risks: first those that would stop every VM, then the rest by the number of affected VMs."""
    found = [*_of_disks(snapshot), *_of_hosts(snapshot)]
    found.sort(key=lambda danger: (-len(danger.vms), danger.kind.value, danger.machine))
    return [*_of_store(snapshot.store), *found]


def _of_hosts(snapshot: Snapshot) -> list[Risk]:
    return [
        Risk(kind=Kind.HOST, machine=host, vms=tuple(vms), why=f"{join_names(vms)} would not fit on another host")
        for host, vms in vms_without_failover(snapshot.inventory).items()
    ]


def _of_disks(snapshot: Snapshot) -> list[Risk]:
    """Return the live storage servers that hold the only complete copy of a disk."""
    alone: dict[str, list[str]] = defaultdict(list)
    for copies in snapshot.disks.copies.values():
        vm = snapshot.inventory.vms.get(copies.vm)
        if vm is None or vm.spec is None or vm.spec.uuid != copies.uuid or not vm.spec.running:
            continue
        if not snapshot.disks.is_safe(copies):
            holds = copies.server if copies.server in snapshot.disks.servers else copies.replica
            if holds in snapshot.disks.servers:
                alone[holds].append(copies.vm)
    return [
        Risk(kind=Kind.DISKS, machine=server, vms=tuple(sorted(vms)), why=_only_copy(sorted(vms)))
        for server, vms in alone.items()
    ]


def _only_copy(vms: list[str]) -> str:
    return f"it has the only copy of the {'disk' if len(vms) == 1 else 'disks'} of {join_names(vms)}"


def _of_store(store: StoreHealth | None) -> list[Risk]:
    """Return the members that the store needs for quorum. Without quorum no VM moves, and eventually all pause."""
    if store is None or store.spare != 0:
        return []
    left = [member.name for member in store.members if member.answers]
    why = f"the store has {len(left)} of {len(store.members)} votes, and needs {'it' if len(left) == 1 else 'them all'}"
    return [Risk(kind=Kind.STORE, machine=name, why=why) for name in left]
