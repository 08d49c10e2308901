"""Plan the live migrations that even out the load of the hosts. No I/O.

A VM moves from a more loaded host to a less loaded one, and only if the source remains at least as loaded as the
target. Each move lowers the higher of the two loads, so VMs never move back and forth and the plan terminates.

No move may cost a VM its failover capacity (`protection`), either afterwards or while both hosts reserve capacity for
the moving VM. No move makes an anti-affinity group less spread out.
"""

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from plasmacloud.base.zones import spread_gain
from plasmacloud.control.conditions import Effect
from plasmacloud.vmc.controller.capacity import demand_of_running, host_capacities
from plasmacloud.vmc.controller.migration import guest_incompatibility
from plasmacloud.vmc.controller.placement import (
    Demand,
    HostCapacity,
    conditions_for,
    fits,
    fullness,
    with_demand,
    zones_of_group,
)
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.protection import vms_without_failover

TOLERANCE: Final = 0.1
"""Hosts whose loads differ by no more than this are considered balanced."""
_TRANSITIONAL: Final = (Phase.FENCING, Phase.STARTING, Phase.MIGRATING, Phase.STOPPING)


class BalanceMove(msgspec.Struct, frozen=True, kw_only=True):
    """A planned migration, with the load of both hosts before it."""

    vm: str
    source: str
    target: str
    source_full: float
    target_full: float


def plan(inventory: Inventory) -> tuple[list[BalanceMove], Inventory]:
    """Return all planned moves, and the inventory that would result from them."""
    moves = []
    while (move := next_move(inventory)) is not None:
        moves.append(move)
        inventory = _moved(inventory, move)
    return moves, inventory


def next_move(inventory: Inventory, without: Collection[str] = ()) -> BalanceMove | None:
    """Return the next move, ignoring the VMs in ``without``, or None if the balance cannot be improved."""
    protected_before: set[str] | None = None
    for move in _candidates(inventory, without):
        if protected_before is None:
            protected_before = _unprotected(inventory)
        soon, then = _moving(inventory, move), _moved(inventory, move)
        if _unprotected(soon) <= protected_before and _unprotected(then) <= protected_before:
            return move
    return None


def vms_in_transition(inventory: Inventory) -> list[str]:
    """Return the VMs that are starting, moving, stopping or on a lost host. Balancing has to wait for them."""
    alive = {host.name for host in inventory.hosts.values() if host.lease is not None}
    owners = {vm.name: vm.owner for vm in inventory.vms.values() if vm.owner is not None}
    return [
        vm for vm, owner in owners.items() if owner.phase in _TRANSITIONAL or (owner.host and owner.host not in alive)
    ]


def _candidates(inventory: Inventory, without: Collection[str]) -> Iterator[BalanceMove]:
    """Yield the moves that improve the balance: most loaded source, least loaded target and largest VM first."""
    there = sorted(host_capacities(inventory), key=lambda room: (-fullness(room), room.host))
    movable: dict[str, list[Demand]] = {room.host: [] for room in there}
    for vm in inventory.vms.values():
        if vm.name not in without and _can_move(vm, inventory) and vm.owner is not None:
            movable[vm.owner.host].append(demand_of_running(inventory, vm))
    for source in (room for room in there if not room.closed):
        for target in reversed(there):
            if fullness(source) - fullness(target) <= TOLERANCE:
                break
            if target.closed:
                continue
            for demand in sorted(movable[source.host], key=lambda each: (-each.memory_mib, -each.cpus, each.vm)):
                if _crowds_a_zone(demand, source, target, there) or conditions_for(demand, target, Effect.AVOID):
                    continue
                hosts = inventory.hosts[source.host], inventory.hosts[target.host]
                if not guest_incompatibility(inventory.vms[demand.vm], *hosts) and _makes_equal(demand, source, target):
                    yield BalanceMove(
                        vm=demand.vm,
                        source=source.host,
                        target=target.host,
                        source_full=fullness(source),
                        target_full=fullness(target),
                    )


def _can_move(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a VM is running normally with no other change pending."""
    owner, spec = vm.owner, vm.spec
    if vm.illegible or owner is None or spec is None or owner.phase is not Phase.RUNNING or not vm.matches_spec:
        return False
    host = inventory.hosts.get(owner.host)
    here = host is not None and host.ready and host.lease is not None and host.lease.incarnation == owner.incarnation
    return here and spec.running and not spec.deleted and spec.pool in inventory.pools


def _crowds_a_zone(vm: Demand, source: HostCapacity, target: HostCapacity, hosts: Collection[HostCapacity]) -> bool:
    """Return whether the move would make the VM's anti-affinity group less spread across zones."""
    staying = zones_of_group(vm, hosts)
    if source.zone in staying:
        staying.remove(source.zone)
    return spread_gain(source.zone, target.zone, staying) < 0


def _makes_equal(vm: Demand, source: HostCapacity, target: HostCapacity) -> bool:
    if not fits(vm, target):
        return False
    if vm.spread and target.spread.get(vm.spread, 0) >= source.spread.get(vm.spread, 0):
        return False
    left = msgspec.structs.replace(
        source,
        cpus_taken=source.cpus_taken - vm.cpus,
        memory_taken_mib=source.memory_taken_mib - vm.memory_mib,
        memory_mib=source.memory_mib + source.vm_overhead_mib,
    )
    return fullness(with_demand(target, vm)) <= fullness(left) < fullness(source)


def _unprotected(inventory: Inventory) -> set[str]:
    return {vm for vms in vms_without_failover(inventory).values() for vm in vms}


def _moving(inventory: Inventory, move: BalanceMove) -> Inventory:
    """Return the inventory during a move, when both hosts reserve capacity for the VM."""
    return _with_owner(inventory, move.vm, phase=Phase.MIGRATING, next_host=move.target)


def _moved(inventory: Inventory, move: BalanceMove) -> Inventory:
    lease = inventory.hosts[move.target].lease
    assert lease is not None, "a host with capacity has a lease"
    return _with_owner(inventory, move.vm, host=move.target, incarnation=lease.incarnation)


def _with_owner(inventory: Inventory, name: str, **changes: object) -> Inventory:
    vm = inventory.vms[name]
    assert vm.owner is not None
    owner = msgspec.structs.replace(vm.owner, **changes)
    return msgspec.structs.replace(inventory, vms={**inventory.vms, name: msgspec.structs.replace(vm, owner=owner)})
