"""Which running VMs move, one after the other, until the hosts are about equally full: a pure function.

A VM goes from a fuller host to an emptier one, and only if it leaves the first at least as full as the second gets. So
nothing moves to and fro: of the two, the fuller one is emptier than before after each move, and that has an end.

No move may leave a VM without a refuge that had one (`protection`), neither afterwards nor while both hosts keep room
for the one that moves. VMs that are to be kept apart do not come closer together.
"""

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from plasmacloud.vmc.controller.capacity import demand_of_running, rooms
from plasmacloud.vmc.controller.migration import hindrance
from plasmacloud.vmc.controller.placement import Demand, Room, fits, fullness, with_demand
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.protection import homeless

TOLERANCE: Final = 0.1
"""Hosts are equally full when they differ by no more."""
_ON_THE_WAY: Final = (Phase.FENCING, Phase.STARTING, Phase.MIGRATING, Phase.STOPPING)


class BalanceMove(msgspec.Struct, frozen=True, kw_only=True):
    """One VM, and how full both hosts are before it moves."""

    vm: str
    source: str
    target: str
    source_full: float
    target_full: float


def plan(inventory: Inventory) -> tuple[list[BalanceMove], Inventory]:
    """All moves, and how it will be after them if nothing else happens."""
    moves = []
    while (move := next_move(inventory)) is not None:
        moves.append(move)
        inventory = _moved(inventory, move)
    return moves, inventory


def next_move(inventory: Inventory, without: Collection[str] = ()) -> BalanceMove | None:
    """The first one. ``without``: VMs that stay where they are. None: the hosts are as equal as they can be."""
    protected_before: set[str] | None = None
    for move in _candidates(inventory, without):
        if protected_before is None:
            protected_before = _unprotected(inventory)
        soon, then = _moving(inventory, move), _moved(inventory, move)
        if _unprotected(soon) <= protected_before and _unprotected(then) <= protected_before:
            return move
    return None


def on_the_way(inventory: Inventory) -> list[str]:
    """VMs that are just being started, moved or stopped, or whose host is lost: they come first."""
    alive = {host.name for host in inventory.hosts.values() if host.lease is not None}
    owners = {vm.name: vm.owner for vm in inventory.vms.values() if vm.owner is not None}
    return [
        vm for vm, owner in owners.items() if owner.phase in _ON_THE_WAY or (owner.host and owner.host not in alive)
    ]


def _candidates(inventory: Inventory, without: Collection[str]) -> Iterator[BalanceMove]:
    """Moves that make two hosts more equal: from the fullest host first, to the emptiest, the largest VM."""
    there = sorted(rooms(inventory), key=lambda room: (-fullness(room), room.host))
    movable: dict[str, list[Demand]] = {room.host: [] for room in there}
    for vm in inventory.vms.values():
        if vm.name not in without and _can_move(vm, inventory) and vm.owner is not None:
            movable[vm.owner.host].append(demand_of_running(inventory, vm))
    for source in (room for room in there if not room.closed):
        for target in reversed(there):
            if fullness(source) - fullness(target) <= TOLERANCE:
                break
            if target.closed or hindrance(inventory.hosts[source.host], inventory.hosts[target.host]):
                continue
            for demand in sorted(movable[source.host], key=lambda each: (-each.memory_mib, -each.cpus, each.vm)):
                if _makes_equal(demand, source, target):
                    yield BalanceMove(
                        vm=demand.vm,
                        source=source.host,
                        target=target.host,
                        source_full=fullness(source),
                        target_full=fullness(target),
                    )


def _can_move(vm: Vm, inventory: Inventory) -> bool:
    """It runs, and nothing else is to happen with it."""
    owner, spec = vm.owner, vm.spec
    if vm.illegible or owner is None or spec is None or owner.phase is not Phase.RUNNING or not vm.runs_as_wanted:
        return False
    host = inventory.hosts.get(owner.host)
    here = host is not None and host.ready and host.lease is not None and host.lease.incarnation == owner.incarnation
    return here and spec.running and not spec.deleted and spec.pool in inventory.pools


def _makes_equal(vm: Demand, source: Room, target: Room) -> bool:
    if not fits(vm, target):
        return False
    if vm.spread and target.spread.get(vm.spread, 0) >= source.spread.get(vm.spread, 0):
        return False
    left = msgspec.structs.replace(
        source, cpus_taken=source.cpus_taken - vm.cpus, memory_taken_mib=source.memory_taken_mib - vm.memory_mib
    )
    return fullness(with_demand(target, vm)) <= fullness(left) < fullness(source)


def _unprotected(inventory: Inventory) -> set[str]:
    return {vm for vms in homeless(inventory).values() for vm in vms}


def _moving(inventory: Inventory, move: BalanceMove) -> Inventory:
    """While it is copied, both hosts keep room for it."""
    return _with_owner(inventory, move.vm, phase=Phase.MIGRATING, next_host=move.target)


def _moved(inventory: Inventory, move: BalanceMove) -> Inventory:
    lease = inventory.hosts[move.target].lease
    assert lease is not None, "it has room, so it is alive"
    return _with_owner(inventory, move.vm, host=move.target, incarnation=lease.incarnation)


def _with_owner(inventory: Inventory, name: str, **changes: object) -> Inventory:
    vm = inventory.vms[name]
    assert vm.owner is not None
    owner = msgspec.structs.replace(vm.owner, **changes)
    return msgspec.structs.replace(inventory, vms={**inventory.vms, name: msgspec.structs.replace(vm, owner=owner)})
