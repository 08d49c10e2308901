"""Where the VMs run, reduced to what is needed to rate a migration quickly. No I/O."""

import copy
from collections import Counter
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from plasmacloud.control.conditions import Effect
from plasmacloud.vmc.controller.capacity import demand_of_running, demands, host_capacities, reservation
from plasmacloud.vmc.controller.drain import is_moving, should_run_on
from plasmacloud.vmc.controller.migration import can_migrate, incompatibility, reaches_disk
from plasmacloud.vmc.controller.placement import (
    Demand,
    HostCapacity,
    conditions_for,
    fits,
    place,
    suits,
    with_demand,
    without_demand,
)
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase

T = TypeVar("T")
Steps = Generator[int, None, T]
"""A computation that can be suspended. It yields the work of each step, in units of one VM tried on one host."""
Moves = tuple[tuple[str, str], ...]
"""A sequence of migrations, each as a VM and its target."""


def complete(steps: Steps[T]) -> T:
    """Run a computation to its end."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


class Guest(NamedTuple):
    """A VM that can be migrated, with its demand at its next start and now, and with what its host reserves for it."""

    name: str
    host: str
    demand: Demand
    running: Demand
    reserved: Demand
    balance: bool = True  # see `VmSpec.balance`


class Penalty(NamedTuple):
    """The soft rules that one VM breaks on one host, the most important first.

    The difference between two hosts equals the change in the whole cluster's count of pairs and of misplaced VMs.
    """

    group_on_host: int
    group_in_zone: int
    is_unpreferred: bool
    is_away_from_home: bool


class Layout:
    """The capacity of the ready ``hosts``, and the ``guests`` that run normally on those that are in service."""

    def __init__(self, inventory: Inventory) -> None:
        self.inventory = inventory
        self.hosts = {each.host: each for each in host_capacities(inventory)}
        self.guests: dict[str, Guest] = {}
        self.assigned: dict[str, list[Demand]] = {host: [] for host in self.hosts}
        self._in_zone = Counter[tuple[str, str]]()
        for each in self.hosts.values():
            self._in_zone.update({(each.zone, group): count for group, count in each.spread.items()})
        for demand in demands(inventory, dict.fromkeys(inventory.vms, "")):
            self._add(inventory.vms[demand.vm], demand)

    def _add(self, vm: Vm, demand: Demand) -> None:
        if vm.illegible or vm.spec is None or vm.owner is None:
            return
        name = vm.owner.next_host or vm.owner.host
        if name not in self.hosts or not should_run_on(vm, name):
            return
        self.assigned[name].append(demand)
        host = self.inventory.hosts[name]
        if host.closed or host.agent_is_silent or host.lease is None or host.lease.incarnation != vm.owner.incarnation:
            return
        if vm.owner.phase is Phase.RUNNING and vm.matches_spec:
            running = demand_of_running(self.inventory, vm)
            self.guests[vm.name] = Guest(
                vm.name, name, demand, running, reservation(vm.spec, vm.owner), vm.spec.balance
            )

    def penalty(self, guest: Guest, host: str) -> Penalty:
        """Return the rules that a guest would break on this host, if all others stayed where they are."""
        demand, there = guest.demand, self.hosts[host]
        on_host = in_zone = 0
        if demand.spread:
            on_host = there.spread.get(demand.spread, 0) - (host == guest.host)
            if there.zone:
                in_zone = self._in_zone[there.zone, demand.spread] - (there.zone == self.hosts[guest.host].zone)
        return Penalty(on_host, in_zone, not there.is_among(demand.prefer_hosts), demand.home not in ("", host))

    def may_migrate(self, guest: Guest, source: str, target: str) -> bool:
        """Return whether a guest can migrate live to a host if that has capacity, and the host is healthy."""
        there, vm, hosts = self.hosts[target], self.inventory.vms[guest.name], self.inventory.hosts
        return (
            suits(guest.demand, there)
            and suits(guest.running, there)
            and (source == guest.host or not incompatibility(hosts[source], hosts[target], guest.running.cpu_model))
            and not conditions_for(guest.running, there, Effect.AVOID)
            and reaches_disk(self.inventory.hosts[target], vm)
            and can_migrate(vm, self.inventory, target)
        )

    def could_leave(self, guest: Guest, target: str) -> bool:
        """Return whether a guest could migrate live again after a move. None can leave the only newest QEMU."""
        hosts, model = self.inventory.hosts, guest.running.cpu_model
        return any(name != target and not incompatibility(hosts[target], hosts[name], model) for name in self.hosts)

    def hosts_after(self, guest: Guest, target: str) -> tuple[HostCapacity, HostCapacity]:
        """Return the capacity of the source and of the target after a migration."""
        return without_demand(self.hosts[guest.host], guest.reserved), with_demand(self.hosts[target], guest.reserved)

    def unprotected(self) -> Steps[dict[str, int]]:
        """Return the priority of each VM that would fit nowhere if its host died."""
        return _unprotected(self.hosts, self.assigned)

    def after(self, moves: Moves) -> "Layout":
        """Return the layout after these migrations. Its ``inventory`` and its zones' counts stay as they are."""
        after = copy.copy(self)
        after.hosts, after.guests, after.assigned = dict(self.hosts), dict(self.guests), dict(self.assigned)
        for name, target in moves:
            guest = after.guests[name]
            demand = replace(guest.demand, home="") if target == guest.demand.home else guest.demand
            after.hosts[guest.host], after.hosts[target] = after.hosts_after(guest, target)
            after.assigned[guest.host] = [each for each in after.assigned[guest.host] if each.vm != name]
            after.assigned[target] = [*after.assigned[target], demand]
            after.guests[name] = guest._replace(host=target, demand=demand)
        return after

    def assign(self, demand: Demand, host: str) -> None:
        """Add a VM that is about to start."""
        self.hosts[host] = with_demand(self.hosts[host], demand)
        self.assigned[host] = [*self.assigned[host], demand]

    def unprotected_during(self, guest: Guest, target: str) -> Steps[dict[str, int]]:
        """Return `unprotected` for the other hosts' VMs, while both ends of a migration reserve its capacity."""
        others = {host: vms for host, vms in self.assigned.items() if host not in (guest.host, target)}
        return _unprotected(self.hosts | {target: self.hosts_after(guest, target)[1]}, others)


def after_arrival(vm: Vm) -> Vm:
    """Return a VM as it will be after its live migration, if it is in one."""
    owner = vm.owner
    if owner is None or vm.report is None or owner.phase is Phase.STOPPING or not is_moving(vm):
        return vm
    if owner.phase is Phase.MIGRATING:
        owner = replace(owner, host=owner.next_host, incarnation=owner.next_incarnation, next_host="")
    report = replace(vm.report, generation=owner.generation)
    return replace(vm, owner=replace(owner, phase=Phase.RUNNING), report=report)


def _unprotected(hosts: Mapping[str, HostCapacity], assigned: Mapping[str, Sequence[Demand]]) -> Steps[dict[str, int]]:
    priorities: dict[str, int] = {}
    for lost, vms in assigned.items():
        survivors = [each for each in hosts.values() if each.host != lost]
        if not vms or _fit_in_any_order(vms, survivors):
            yield len(vms)
            continue
        choices = place(vms, survivors)
        priorities |= {each.vm: each.priority for each in vms if not choices[each.vm].host}
        yield len(vms) * len(hosts)
    return priorities


def _fit_in_any_order(vms: Sequence[Demand], hosts: Iterable[HostCapacity]) -> bool:
    """Return whether the hosts that suit all these VMs would hold them even if each were as large as the largest.

    One of those hosts then has capacity left at every step of `place`, so the simulation is unnecessary.
    """
    if any(each.host_devices for each in vms):
        return False
    memory_mib, cpus, slots = max(each.memory_mib for each in vms), max(each.cpus for each in vms), 0
    for host in hosts:
        by_memory = host.free_mib // (memory_mib + host.vm_overhead_mib)
        count = min(by_memory, host.free_cpus // cpus)
        if count > 0 and all(fits(each, host) for each in vms):
            slots += count
            if slots >= len(vms):
                return True
    return False
