"""Chooses the hosts of starting VMs with regard to the capacity that other VMs need. No I/O.

`place` knows only the free capacity. `CapacityMaker` also migrates smaller VMs for one that fits nowhere, and
`spare_failover_capacity` keeps new VMs off the capacity that a failover would need. Both run within a round of the
controller, so their searches are short.
"""

import functools
import itertools
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.controller.capacity import demands, host_capacities, reservation
from plasmacloud.vmc.controller.drain import plan_joint_failover
from plasmacloud.vmc.controller.migration import MigrationSlots, can_migrate
from plasmacloud.vmc.controller.placement import (
    Choice,
    Demand,
    HostCapacity,
    assign,
    drawbacks,
    fits,
    place,
    placement_order,
    suits,
    with_demand,
    zones_of_group,
)
from plasmacloud.vmc.controller.repair.layout import Guest, Layout, Moves, after_arrival, complete
from plasmacloud.vmc.controller.repair.scheduler import planner_inputs
from plasmacloud.vmc.controller.repair.sequences import Rearrangement
from plasmacloud.vmc.model.inventory import Inventory

FREES_CAPACITY: Final = "the move frees capacity for a VM that is waiting"
_OUTRANKED: Final = "the free capacity would go to a VM with a higher priority"
_WORK: Final = 10_000
_SEARCHES: Final = 4
"""How many searches a round makes. Further VMs get their turn when the first ones have started."""


class CapacityMaker:
    """Plans the live migrations after which waiting VMs fit. It never stops a guest."""

    def __init__(self) -> None:
        self.plans: dict[str, Moves] = {}  # by waiting VM, the most important first
        self._inputs: object = None
        self._choices: dict[str, Choice] = {}

    def place(
        self,
        inventory: Inventory,
        asked: Collection[Demand],
        free: Sequence[HostCapacity],
        excluded: Collection[str] | None,
    ) -> Mapping[str, Choice]:
        """Place VMs like `place`, and update ``plans``. No VM gets capacity that is planned for a higher priority.

        The ``excluded`` VMs are not migrated, and with None, no VM is.
        """
        choices = place(asked, free)
        if excluded is None or all(choice.host for choice in choices.values()):
            self.plans, self._inputs = {}, None
            return choices
        if (inputs := (list(asked), set(excluded), planner_inputs(inventory))) != self._inputs:
            self._inputs = inputs
            self._plan(inventory, sorted(asked, key=placement_order), free, excluded)
        return self._choices if self.plans else choices

    def migrations(self, inventory: Inventory, settled: Collection[str]) -> list[Choice]:
        """Return the planned migrations that can begin now, in order."""
        if not self.plans:
            return []
        slots, hosts, due = MigrationSlots(inventory), {it.host: it for it in host_capacities(inventory)}, {}
        for name, target in itertools.chain(*self.plans.values()):
            vm = inventory.vms[name]
            assert vm.spec is not None
            assert vm.owner is not None
            size = reservation(vm.spec, vm.owner)
            is_ready = name in settled and name not in due and can_migrate(vm, inventory, target)
            if not (is_ready and fits(size, hosts[target]) and slots.take(vm.owner.host, target)):
                break
            hosts[target] = with_demand(hosts[target], size)
            due[name] = Choice(vm=name, host=target, why=FREES_CAPACITY)
        return list(due.values())

    def _plan(
        self, inventory: Inventory, asked: Sequence[Demand], free: Sequence[HostCapacity], excluded: Collection[str]
    ) -> None:
        earlier, self.plans, self._choices = self.plans, {}, {}
        names, now = {each.vm for each in asked}, {host.host: host for host in free}
        vms = {name: after_arrival(vm) for name, vm in inventory.vms.items() if name not in names}
        future, searches, hopeless = Layout(replace(inventory, vms=vms)), 0, []
        for _, peers in itertools.groupby(asked, key=lambda each: each.priority):
            group = list(peers)
            self._choices |= place(group, (_fuller(host, future.hosts[name]) for name, host in now.items()))
            for demand in sorted(group, key=lambda each: not self._choices[each.vm].host):
                if host := self._choices[demand.vm].host:
                    now[host] = with_demand(now[host], demand)
                    future.assign(demand, host)
                    continue
                shape = replace(demand, vm="", disk_hosts=())
                if searches == _SEARCHES or shape in hopeless or not _may_fit(demand, future.hosts.values()):
                    continue
                searches += 1
                smaller = {
                    name: guest
                    for name, guest in future.guests.items()
                    if name not in excluded and guest.reserved.memory_mib <= demand.memory_mib
                }
                options = Rearrangement(future, smaller, functools.partial(_may_migrate, future))
                moves = complete(options.admit(demand, _WORK, earlier.get(demand.vm, ())))
                future = future.after(moves)
                if host := place([demand], future.hosts.values())[demand.vm].host:
                    self.plans[demand.vm] = moves
                    future.assign(demand, host)
                else:
                    hopeless.append(shape)


def predict_failover(inventory: Inventory, lost: Collection[str]) -> Mapping[str, Choice]:
    """Return `plan_joint_failover`, corrected for the capacity that `CapacityMaker` would keep for a higher priority.

    A VM that has to wait for migrations gets no host here, because they may fail.
    """
    plan = plan_joint_failover(inventory, lost)
    if not inventory.repairs_itself or all(choice.host for choice in plan.values()):
        return plan
    asked = demands(inventory, dict.fromkeys(plan, ""))
    lowest = min((each.priority for each in asked if plan[each.vm].host), default=math.inf)
    if all(plan[each.vm].host for each in asked if each.priority > lowest):
        return plan
    hosts = {name: replace(host, lease=None) if name in lost else host for name, host in inventory.hosts.items()}
    after, maker = replace(inventory, hosts=hosts), CapacityMaker()
    choices = maker.place(after, asked, host_capacities(after, without=plan), ())
    placed = [name for name, choice in plan.items() if choice.host and maker.plans]
    return {**plan, **{it: choices[it] if choices[it].host else Choice(vm=it, why=_OUTRANKED) for it in placed}}


def _may_migrate(layout: Layout, guest: Guest, source: str, target: str) -> bool:
    """Keep running guests off a host on probation, which may have lost the previous one that arrived."""
    return not layout.hosts[target].on_probation and layout.may_migrate(guest, source, target)


def _may_fit(demand: Demand, hosts: Collection[HostCapacity]) -> bool:
    free_mib = sum(max(0, host.free_mib + host.vm_overhead_mib) for host in hosts if not host.closed)
    return demand.memory_mib <= free_mib and any(suits(demand, host) for host in hosts)


def _fuller(now: HostCapacity, later: HostCapacity) -> HostCapacity:
    """Return the capacity that is free both now and later."""
    taken_mib = now.memory_mib - min(now.free_mib, later.free_mib)
    cpus_taken = max(now.cpus_taken, later.cpus_taken)
    return replace(now, memory_taken_mib=taken_mib, cpus_taken=cpus_taken, free_devices=later.free_devices)


def spare_failover_capacity(
    inventory: Inventory, asked: Mapping[str, Demand], choices: Mapping[str, Choice], new: Collection[str]
) -> dict[str, Choice]:
    """Return other hosts for those of the ``new`` VMs that would leave a VM unprotected on the chosen ones.

    Failovers are not redirected, so that they go where `plasma host what-if` has said.
    """
    placed = {name: choice.host for name, choice in choices.items() if choice.host and name in asked}
    groups = Counter(asked[name].spread for name in placed if asked[name].spread)
    new = [name for name in new if name in placed and groups[asked[name].spread] <= 1 and not asked[name].host_devices]
    if not new:
        return {}
    before = Layout(replace(inventory, vms={name: vm for name, vm in inventory.vms.items() if name not in asked}))
    layout = before.after(())
    layout.guests = {name: Guest(name, placed[name], asked[name], asked[name], asked[name]) for name in new}
    for name, host in placed.items():
        layout.assign(asked[name], host)

    def is_as_good(guest: Guest, _source: str, target: str) -> bool:
        demand, hosts = guest.demand, before.hosts
        occupied = zones_of_group(demand, hosts.values())
        there, chosen = (drawbacks(demand, hosts[host], occupied) for host in (target, placed[guest.name]))
        return there <= chosen and suits(demand, hosts[target])

    for _ in range(_SEARCHES):
        if not (moves := complete(Rearrangement(layout, layout.guests, is_as_good).protect(_WORK, if_overfull=False))):
            break
        layout = layout.after(moves)
    return {
        name: assign(asked[name], guest.host, f"on {placed[name]}, it would leave a VM without failover capacity")
        for name, guest in layout.guests.items()
        if guest.host != placed[name]
    }
