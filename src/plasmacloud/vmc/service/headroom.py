"""How many more VMs of one size fit while any one host may still die. No I/O.

The new VMs get the hosts that `place` chooses, and a count is accepted only if `plan_failover` then finds a host for
every VM of every host. Bisection simulates only the hosts that are known to be hard to lose, so that all hosts are
simulated just a few times.

Like the controller, the search keeps new VMs off the capacity that a larger VM needs for its failover. The controller
decides that for one VM at a time, so in a cluster with very different VMs, it may fit a few more or less.
"""

import bisect
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.controller.capacity import demands, host_capacities
from plasmacloud.vmc.controller.drain import plan_failover
from plasmacloud.vmc.controller.placement import Demand, HostCapacity, fits, place, suits, with_demand
from plasmacloud.vmc.model.admission import hosts_that_count
from plasmacloud.vmc.model.cpu_models import default_model
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS, NEWEST
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.service.machine_loss import Kind, MachineLosses, Risk
from plasmacloud.vmc.service.pool_capacity import count_admitted
from plasmacloud.vmc.service.protection import once_placed
from plasmacloud.vmc.service.vms.errors import NoSuchPool
from plasmacloud.vmc.storage.shared.disks.placement import Placement
from plasmacloud.vmc.storage.shared.images.provisioning import BLANK

Resource = Literal["memory", "vcpus", "disk", "hosts"]

_NEW: Final = "~new-"
"""The prefix of the imagined VMs, which no real name has."""
_ROUNDS: Final = 4


class VmSize(msgspec.Struct, frozen=True, kw_only=True):
    """The size of the VMs to add. Without ``disk_bytes``, the capacity of the pool is ignored."""

    cpus: int
    memory_mib: int
    disk_bytes: int = 0
    pool: str = "default"


class Headroom(msgspec.Struct, frozen=True, kw_only=True):
    """The ``count`` of further VMs that fit while any one host may die. ``why`` says what happens to one more.

    ``ends_first`` is ``hosts`` if some VM has no suitable host, whatever the free capacity.
    ``risks`` are reasons other than capacity for which a host must not die now.
    """

    size: VmSize
    count: int
    ends_first: Resource
    why: str
    risks: list[Risk] = []


class _Limit(NamedTuple):
    """The result of one search. ``holes`` has, by host, the capacity to keep free in the next one."""

    fitting: int
    resource: Resource
    why: str
    holes: Mapping[str, Demand] = {}


def headroom(now: MachineLosses, size: VmSize) -> Headroom:
    """Return how many VMs of this size can be added. Raises `NoSuchPool`."""
    losses = now.with_state(once_placed(now.inventory), now.store)
    inventory = losses.inventory
    if size.pool not in inventory.pools:
        hint = f"online pools: {', '.join(inventory.pools) or 'none'}"
        raise NoSuchPool(f"the pool {size.pool!r} is offline or does not exist", hint=hint)
    template = _template(inventory, size)
    best = _Search(inventory, template, {}).run()
    for _ in range(_ROUNDS if best.holes else 0):
        if (better := _Search(inventory, template, best.holes).run()).fitting <= best.fitting:
            break
        if not (best := better).holes:
            break
    if size.disk_bytes:
        specs = [_numbered(template, number) for number in range(best.fitting)]
        if (admitted := count_admitted(Placement(inventory, losses.disks), specs)) < best.fitting:
            best = _Limit(admitted, "disk", f"the pool {size.pool!r} would refuse the disk of one more")
    risks = [risk for host in inventory.hosts for risk in losses.risks(host) if risk.kind is not Kind.HOST]
    return Headroom(size=size, count=best.fitting, ends_first=best.resource, why=best.why, risks=risks)


def _template(inventory: Inventory, size: VmSize) -> VmSpec:
    """Return the spec that `plasma vm create` would store for this size."""
    hosts = hosts_that_count(inventory)
    hardware = min([NEWEST, *(host.hardware for host in hosts)])
    model = default_model(hosts, with_flags=hardware >= FIRST_FOR_SERVERS)
    named = VmSpec(name=_NEW, uuid="", image=BLANK, hardware=hardware, cpu_model=model, default_cpu_model=model)
    return replace(named, **msgspec.structs.asdict(size), created_ns=2**63 - 1)


def _numbered(template: VmSpec, number: int) -> VmSpec:
    return replace(template, name=f"{_NEW}{number:07}", uuid=f"{number:08x}")


class _Search:
    """Finds the count for new VMs that take the capacity of ``holes`` last."""

    def __init__(self, inventory: Inventory, template: VmSpec, holes: Mapping[str, Demand]) -> None:
        self._inventory, self._holes = inventory, holes
        alone = replace(inventory, vms={_NEW: Vm(name=_NEW, spec=template)})
        (self._demand,) = demands(alone, {_NEW: ""})
        self._added: list[tuple[str, Vm]] = []  # in the order of their creation, until all hosts are full
        for kept in (holes, {}):
            now = host_capacities(self._with(len(self._added)))
            rooms = [with_demand(it, kept[it.host]) if it.host in kept else it for it in now]
            specs = [_numbered(template, len(self._added) + it) for it in range(sum(map(self._slots, rooms)))]
            choices = place((replace(self._demand, vm=spec.name) for spec in specs), rooms)
            self._added += [(spec.name, self._placed(spec, choices[spec.name].host)) for spec in specs]

    def _slots(self, room: HostCapacity) -> int:
        count = 0
        while fits(self._demand, room):
            count, room = count + 1, with_demand(room, self._demand)
        return count

    def _placed(self, spec: VmSpec, host: str) -> Vm:
        lease = self._inventory.hosts[host].lease
        assert lease is not None
        owner = Owner(uuid=spec.uuid, generation=1, phase=Phase.FENCING, host=host, incarnation=lease.incarnation)
        return Vm(name=spec.name, spec=spec, owner=owner)

    def _with(self, count: int) -> Inventory:
        return replace(self._inventory, vms=self._inventory.vms | dict(self._added[:count]))

    def run(self) -> _Limit:
        rooms = host_capacities(self._inventory)
        largest = (max(rooms, key=size, default=None) for size in (lambda it: it.memory_mib, lambda it: it.cpus))
        suspects, too_many = list(dict.fromkeys(room.host for room in largest if room)), len(self._added) + 1
        while True:
            too_many = bisect.bisect(range(too_many), False, key=lambda it: bool(_needed(self._with(it), suspects)))
            count = max(0, too_many - 1)
            if not too_many or not (host := _needed(self._with(count), list(self._inventory.hosts))):
                break
            suspects, too_many = [host, *suspects], count
        if too_many > len(self._added):
            then = host_capacities(self._with(count))
            why = place([self._demand], then)[_NEW].why
            return _Limit(count, _scarce(self._demand, then), f"one more would fit on no host: {why}")
        return self._explain(count, too_many, suspects)

    def _explain(self, count: int, too_many: int, suspects: Sequence[str]) -> _Limit:
        """Describe the failover that ``too_many`` new VMs prevent."""
        then = self._with(too_many)
        plan = plan_failover(then, host := _needed(then, suspects))
        name = next(name for name, choice in plan.items() if not choice.host)
        asked = {it.vm: it for it in demands(then, dict.fromkeys(plan, ""))}
        left = {room.host: room for room in host_capacities(then) if room.host != host}
        for vm, choice in plan.items():
            if choice.host:
                left[choice.host] = with_demand(left[choice.host], asked[vm])
        resource = _scarce(asked[name], list(left.values())) if name in asked else "hosts"
        vm = "a new VM" if name.startswith(_NEW) else name
        if not too_many:
            return _Limit(0, resource, f"{vm} would already fit on no other host if {host} died")
        why = f"with one more, {vm} would fit on no other host if {host} died"
        return _Limit(count, resource, why, self._more_holes(count) if self._needs_hole(asked.get(name)) else {})

    def _needs_hole(self, demand: Demand | None) -> bool:
        """Return whether a VM may be left without a host although new VMs would still find one."""
        new = self._demand
        return demand is not None and (
            demand.memory_mib > new.memory_mib
            or demand.cpus > new.cpus
            or bool(demand.hosts or demand.host_devices or demand.segment or demand.devices.features)
        )

    def _more_holes(self, count: int) -> dict[str, Demand]:
        """Return the holes, enlarged for the failovers that one VM more than ``count`` would prevent."""
        holes, good, bad = dict(self._holes), self._with(count), self._with(count + 1)
        for host in bad.hosts:
            homeless = {name: "" for name, choice in plan_failover(bad, host).items() if not choice.host}
            if not any(map(self._needs_hole, asked := demands(bad, homeless))):
                continue
            plan = plan_failover(good, host)
            for target in {plan[it.vm].host for it in asked if it.vm in plan}:
                # Only one host dies, so the VMs of different hosts share a hole.
                smallest = min(it.memory_mib for it in asked)
                going = demands(good, {name: "" for name, choice in plan.items() if choice.host == target})
                large = [it for it in going if it.memory_mib >= smallest and self._needs_hole(it)]
                before = holes.get(target, Demand(vm="", cpus=0, memory_mib=0))
                holes[target] = Demand(
                    vm="",
                    cpus=max(before.cpus, sum(it.cpus for it in large)),
                    memory_mib=max(before.memory_mib, sum(it.memory_mib for it in large)),
                )
        return holes


def _needed(inventory: Inventory, hosts: Sequence[str]) -> str:
    """Return the first of these hosts with a VM that could not fail over, or an empty string."""
    return next((it for it in hosts if not all(choice.host for choice in plan_failover(inventory, it).values())), "")


def _scarce(demand: Demand, rooms: Sequence[HostCapacity]) -> Resource:
    """Return what a VM lacks on the hosts that suit it."""
    suitable = [room for room in rooms if suits(demand, room)]
    if not suitable or any(fits(demand, room) for room in suitable):
        return "hosts"
    short_of_memory = sum(demand.memory_mib > room.free_mib for room in suitable)
    return "vcpus" if sum(demand.cpus > room.free_cpus for room in suitable) > short_of_memory else "memory"
