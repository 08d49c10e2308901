"""VM placement: one pure function that chooses hosts for all launches and failovers, and explains its choices.

VMs are placed in order of priority and then of size, since the largest fit on the fewest hosts. For the same reason,
those that need host devices or certain hosts come first within their priority. Each goes to the host
that would be least loaded in memory and CPUs afterwards, so VMs spread out and hosts of different sizes fill evenly.
VMs of an anti-affinity group (`Demand.spread`) go to the host with the fewest of that group, and among those
to the zone with the fewest. Ties are broken by host name, so the result is deterministic.

The host that has a VM's disk counts as slightly less loaded, because the guest's reads then need no network. Moving the
VM to its disk is free, whereas moving the primary replica pauses the guest.

If spreading leaves a VM without a host, the VMs are packed tightly instead (`packing`).

A host with a condition or on probation is the last resort, and one that cannot start guests gets none.

Host devices are counted by name. VMs without any avoid the hosts that have a spare one, so that memory remains there.

Memory is never overcommitted. CPUs are, by up to `CPUS_SHARED` vCPUs per CPU, but no VM has more vCPUs than its host
has CPUs.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from plasmacloud.base.zones import crowding
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.controller.packing import Item, Packing
from plasmacloud.vmc.model.cpu_models import lacking_cpu
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.host_health import PROBATION, affecting, bridges_used
from plasmacloud.vmc.model.host_selectors import selects
from plasmacloud.vmc.model.network_names import bridge_of, lacking_for, lacking_vlan, network_of

CPUS_SHARED: Final = 4
_DISK_ADVANTAGE: Final = 0.1  # by how much the host with a VM's disk may be fuller than another
_NAMED: Final = 5  # maximum number of hosts named in an explanation


class HostCapacity(msgspec.Struct, frozen=True, kw_only=True):
    """A live host's capabilities and resources, and how much of them its assigned and incoming VMs use."""

    host: str
    cpus: int
    memory_mib: int
    cpus_taken: int = 0
    memory_taken_mib: int = 0
    vm_overhead_mib: int = 0  # by how much ``memory_mib`` shrinks with each further VM
    spread: Mapping[str, int] = {}
    """The number of VMs on this host in each anti-affinity group."""
    closed: bool = False
    """Whether the host is drained and accepts no VMs."""
    tunnels: bool = False
    bridges: tuple[str, ...] = ()
    plain_bridges: tuple[str, ...] = ()
    ovn: bool = False
    certificate: bool = False
    hardware: int = 1
    """The newest hardware version that it can provide."""
    cpu_models: tuple[str, ...] = ()
    cpu_flags: tuple[str, ...] = ()
    features: tuple[str, ...] = ()
    zone: str = ""
    tags: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()
    free_devices: Mapping[str, int] = {}  # by the name of each host device that it has

    @property
    def on_probation(self) -> bool:
        return bool(self.conditions) and any(each.kind == PROBATION for each in self.conditions)

    @property
    def free_mib(self) -> int:
        return self.memory_mib - self.memory_taken_mib

    @property
    def free_cpus(self) -> int:
        return self.cpus * CPUS_SHARED - self.cpus_taken

    def is_among(self, selectors: tuple[str, ...]) -> bool:
        """Return whether a VM's list of required or preferred hosts includes this host."""
        return not selectors or selects(selectors, self.host, self.zone, self.tags)


class Demand(msgspec.Struct, frozen=True, kw_only=True):
    """The requirements of a VM that needs a host.

    ``avoid``: a host that has just failed to start it, used only as a last resort. ``spread``: its anti-affinity group.
    ``segment``: as in `VmSpec`. ``tls``: its disk is served over TLS, so the host needs a certificate.
    """

    vm: str
    cpus: int
    memory_mib: int
    avoid: str = ""
    priority: int = 0
    spread: str = ""
    segment: str = ""
    tls: bool = False
    pool_hosts: tuple[str, ...] | None = None  # see `PoolRecord.hosts`
    hardware: int = 1
    cpu_model: str = ""
    cpu_fallbacks: Mapping[str, str] = {}  # see `cpu_models.fallback_models`
    devices: Devices = Devices()
    among: frozenset[str] | None = None  # the hosts that reach its disk, if not all do
    failed_on: tuple[str, ...] = ()  # a host for each failed attempt; those with the fewest are preferred
    needs_restart_on: frozenset[str] = frozenset()  # the hosts that it cannot migrate to, which are the last resort
    optional: bool = False  # it runs well where it is, so it does not move to a host that it would have to leave
    hosts: tuple[str, ...] = ()  # see `VmSpec.hosts`
    prefer_hosts: tuple[str, ...] = ()
    home: str = ""  # see `Owner.returns_to`
    disk_hosts: tuple[str, ...] = ()  # the hosts with its replicas; the first that fits is preferred
    host_devices: tuple[str, ...] = ()
    bound_to: str = ""  # see `Owner.bound_to`


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """The host chosen for a VM, with an explanation. If ``host`` is empty, ``why`` says why none fits."""

    vm: str
    host: str = ""
    why: str
    cpu_model: str = ""  # what the VM boots with there, if not with its own setting


def place(demands: Iterable[Demand], rooms: Iterable[HostCapacity]) -> Mapping[str, Choice]:
    """Return a `Choice` for each VM by name. Each choice reserves its capacity before the next is made."""
    demands, rooms = sorted(demands, key=placement_order), sorted(rooms, key=lambda room: room.host)
    plans = [_place_in_order(demands, rooms)]
    if not all(choice.host for choice in plans[0].values()) and any(demand.disk_hosts for demand in demands):
        # A faster disk for one VM must not leave another without a host.
        plans.append(_place_in_order([msgspec.structs.replace(each, disk_hosts=()) for each in demands], rooms))
    if len(demands) > 1 and not all(choice.host for choice in plans[-1].values()):
        plans.append(_pack_around_devices(demands, rooms))
    return min(plans, key=lambda plan: [not choice.host for choice in plan.values()])


def _pack_around_devices(demands: Sequence[Demand], rooms: Sequence[HostCapacity]) -> dict[str, Choice]:
    """Pack each run of VMs without host devices, which `Packing` does not count, and place the others in turn."""
    choices: dict[str, Choice] = {}
    free = {room.host: room for room in rooms}
    for has_devices, group in itertools.groupby(demands, key=lambda demand: bool(demand.host_devices)):
        run, left = list(group), list(free.values())
        choices |= _place_in_order(run, left) if has_devices else _pack(run, left)
        for demand in run:
            if host := choices[demand.vm].host:
                free[host] = with_demand(free[host], demand)
    return choices


def _pack(demands: Sequence[Demand], rooms: Sequence[HostCapacity]) -> dict[str, Choice]:
    """Place as many VMs as possible, regardless of the load. No guest is restarted in order to fit another."""
    items = []
    for demand in demands:
        ranked = sorted((drawbacks(demand, room, ()), index) for index, room in enumerate(rooms) if fits(demand, room))
        hosts = tuple(index for _, index in ranked)
        live = tuple(index for index in hosts if rooms[index].host not in demand.needs_restart_on)
        items.append(Item(demand.memory_mib, demand.cpus, live or hosts))
    free = [room.free_mib for room in rooms], [room.free_cpus for room in rooms]
    packed = Packing(items, *free, [room.vm_overhead_mib for room in rooms]).hosts
    left, choices = list(rooms), {}
    for index, demand in enumerate(demands):
        if (host := packed.get(index)) is None:
            choices[demand.vm] = Choice(vm=demand.vm, why=_why_nowhere(demand, left))
        else:
            left[host] = with_demand(left[host], demand)
            choices[demand.vm] = assign(demand, rooms[host].host, "this leaves capacity for other VMs that need a host")
    return choices


def _place_in_order(demands: Iterable[Demand], rooms: Iterable[HostCapacity]) -> dict[str, Choice]:
    free = {room.host: room for room in rooms}
    choices: dict[str, Choice] = {}
    for demand in demands:
        choice = _choose(demand, tuple(free.values()))
        choices[demand.vm] = choice
        if choice.host:
            free[choice.host] = with_demand(free[choice.host], demand)
    return choices


def placement_order(demand: Demand) -> tuple[int, int, bool, int, int, str]:
    """Return the sort key for the placement order."""
    return -demand.priority, -len(demand.host_devices), not demand.hosts, -demand.memory_mib, -demand.cpus, demand.vm


def _choose(demand: Demand, rooms: Sequence[HostCapacity]) -> Choice:
    """Check the hosts in order of load. Once a few fit without drawbacks, no fuller host can be better."""
    occupied = zones_of_group(demand, rooms) if demand.spread else []
    with_disk = (host for host in demand.disk_hosts for room in rooms if room.host == host and fits(demand, room))
    disk_host = next(with_disk, "")
    by_load = sorted(
        rooms, key=lambda room: (_fullness_with(room, demand) - _DISK_ADVANTAGE * (room.host == disk_host), room.host)
    )
    ranked, flawless, unchecked = [], 0, len(rooms)
    for room in by_load:
        if flawless == _NAMED:
            break
        unchecked -= 1
        if fits(demand, room):
            ranked.append((against := drawbacks(demand, room, occupied), room))
            flawless += not any(against)
    if not ranked:
        return Choice(vm=demand.vm, why=_why_nowhere(demand, rooms))
    fitting = [room for _, room in sorted(ranked, key=lambda each: each[0])]
    return assign(demand, fitting[0].host, _why_there(demand, fitting + by_load[len(rooms) - unchecked :], rooms))


def drawbacks(demand: Demand, room: HostCapacity, occupied: Sequence[str]) -> tuple[object, ...]:
    """Return a sort key with the reasons against a host, other than its load. ``occupied`` is `zones_of_group`.

    Each item is false or 0 if its reason does not apply.
    """
    return (
        bool(conditions_for(demand, room, Effect.MIGRATE)),
        room.host == demand.avoid,
        room.host in demand.needs_restart_on,
        demand.failed_on.count(room.host),
        bool(conditions_for(demand, room, Effect.AVOID)),
        _of_its_kind(demand, room),
        crowding(room.zone, occupied),
        room.host in demand.cpu_fallbacks,
        room.on_probation,
        not room.is_among(demand.prefer_hosts),
        demand.home not in ("", room.host),
        _takes_from_spare(demand, room),
    )


def _takes_from_spare(demand: Demand, room: HostCapacity) -> bool:
    """Return whether a VM would take memory beside a spare device that it does not need."""
    return bool(room.free_devices) and not demand.host_devices and max(room.free_devices.values()) > 0


def assign(demand: Demand, host: str, why: str) -> Choice:
    """Return the choice of a host that fits."""
    return Choice(vm=demand.vm, host=host, why=why, cpu_model=demand.cpu_fallbacks.get(host, ""))


def conditions_for(demand: Demand, room: HostCapacity, effect: Effect) -> list[Condition]:
    """Return the host's conditions that have at least this effect on the VM."""
    return affecting(room.conditions, bridges_used(demand.segment, demand.devices), effect) if room.conditions else []


def _blocking_condition(demand: Demand, room: HostCapacity) -> str:
    """Describe a condition because of which the host cannot take the VM, or return an empty string."""
    for condition in conditions_for(demand, room, Effect.AVOID):
        if condition.blocks_starts or (demand.optional and condition.effect.includes(Effect.MIGRATE)):
            return condition.summary
    return ""


def _of_its_kind(demand: Demand, room: HostCapacity) -> int:
    """Return how many VMs of the demand's anti-affinity group are on the host."""
    return room.spread.get(demand.spread, 0) if demand.spread else 0


def zones_of_group(demand: Demand, hosts: Iterable[HostCapacity]) -> list[str]:
    """Return the zone of each VM that the demand's anti-affinity group has on these hosts."""
    return [host.zone for host in hosts if host.zone for _ in range(_of_its_kind(demand, host))]


def fits(demand: Demand, room: HostCapacity) -> bool:
    """Return whether the host meets all requirements of the VM."""
    return demand.memory_mib <= room.free_mib and demand.cpus <= room.free_cpus and suits(demand, room)


def suits(demand: Demand, room: HostCapacity) -> bool:
    """Return whether the host meets those requirements of the VM that no migration of other VMs can change."""
    return (
        not room.closed
        and room.is_among(demand.hosts)
        and not (room.conditions and _blocking_condition(demand, room))
        and not _lacks_devices(demand, room)
        and (room.certificate or not demand.tls)
        and (demand.pool_hosts is None or room.host in demand.pool_hosts)
        and demand.hardware <= room.hardware
        and provides_cpu(demand, room)
        and demand.cpus <= room.cpus
    )


def provides_cpu(demand: Demand, room: HostCapacity) -> bool:
    """Return whether the host provides the VM's CPU model, or one that the VM can fall back to."""
    model = demand.cpu_model
    return not model or room.host in demand.cpu_fallbacks or not lacking_cpu(model, room.cpu_models, room.cpu_flags)


def _lacks_devices(demand: Demand, room: HostCapacity) -> str:
    """Return why the host cannot give the VM its devices, networks or disk, or "" if it can."""
    if demand.among is not None and room.host not in demand.among:
        return "cannot reach its disk"
    if demand.host_devices and (lack := lacking_host_device(demand, room)):
        return lack
    if lack := lacking_for(demand.devices, room.features, room.bridges, tunnels=room.tunnels):
        return lack
    if lack := lacking_vlan(demand.segment, demand.devices, room.plain_bridges):
        return lack
    if is_on_ovn(demand.segment):
        return "" if room.ovn else "does not run OVN"
    if bridge := bridge_of(demand.segment):
        return "" if bridge in room.bridges else f"has no bridge {bridge}"
    return (
        f"has no tunnels to other hosts for the network {network_of(demand.segment)}"
        if demand.segment and not room.tunnels
        else ""
    )


def lacking_host_device(demand: Demand, room: HostCapacity) -> str:
    """Return why the host cannot give the VM its host devices, or "" if it can."""
    if demand.bound_to not in ("", room.host):
        return f"cannot replace the storage device that the VM uses on {demand.bound_to}"
    for name, count in Counter(demand.host_devices).items():
        if room.free_devices.get(name, 0) < count:
            return f"has no free device {name}" if count == 1 else f"has fewer than {count} free devices {name}"
    return ""


def _lack(demand: Demand, room: HostCapacity) -> str:
    """Describe why a VM does not fit on a host."""
    if not room.is_among(demand.hosts):
        return f"is not among its required hosts ({','.join(demand.hosts)})"
    if room.closed:
        return "is drained"
    if lack := _blocking_condition(demand, room) or _lacks_devices(demand, room):
        return lack
    if demand.pool_hosts is not None and room.host not in demand.pool_hosts:
        return "cannot reach the pool"
    if demand.tls and not room.certificate:
        return "has no certificate, and the disk requires TLS"
    if demand.hardware > room.hardware:
        return f"does not support hardware version {demand.hardware}"
    if not provides_cpu(demand, room):
        return f"does not provide {lacking_cpu(demand.cpu_model, room.cpu_models, room.cpu_flags)}"
    if demand.cpus > room.cpus:
        return f"has {format_cpus(room.cpus)}, {demand.cpus} are needed"
    free_mib = max(0, room.memory_mib - room.memory_taken_mib)
    if demand.memory_mib > free_mib:
        return f"has {free_mib} of {room.memory_mib} MiB free, {demand.memory_mib} are needed"
    return f"already has {room.cpus_taken} vCPUs on its {format_cpus(room.cpus)}"


def format_cpus(cpus: int) -> str:
    """Format a count as ``1 CPU`` or ``2 CPUs``."""
    return "1 CPU" if cpus == 1 else f"{cpus} CPUs"


def with_demand(room: HostCapacity, demand: Demand) -> HostCapacity:
    """Return the host's capacity after placing the VM on it."""
    return msgspec.structs.replace(
        room,
        cpus_taken=room.cpus_taken + demand.cpus,
        memory_mib=room.memory_mib - room.vm_overhead_mib,
        memory_taken_mib=room.memory_taken_mib + demand.memory_mib,
        spread={**room.spread, demand.spread: _of_its_kind(demand, room) + 1} if demand.spread else room.spread,
        free_devices=_free_devices(room, demand, -1),
    )


def without_demand(room: HostCapacity, demand: Demand) -> HostCapacity:
    """Return the host's capacity after the VM has left it."""
    return msgspec.structs.replace(
        room,
        cpus_taken=room.cpus_taken - demand.cpus,
        memory_mib=room.memory_mib + room.vm_overhead_mib,
        memory_taken_mib=room.memory_taken_mib - demand.memory_mib,
        spread={**room.spread, demand.spread: _of_its_kind(demand, room) - 1} if demand.spread else room.spread,
        free_devices=_free_devices(room, demand, 1),
    )


def _free_devices(room: HostCapacity, demand: Demand, sign: int) -> Mapping[str, int]:
    if not demand.host_devices:
        return room.free_devices
    return {name: free + sign * demand.host_devices.count(name) for name, free in room.free_devices.items()}


def fullness(room: HostCapacity) -> float:
    """Return a host's load from 0 to 1: the larger of its memory and vCPU utilization."""
    return max(room.memory_taken_mib / max(1, room.memory_mib), room.cpus_taken / max(1, room.cpus * CPUS_SHARED))


def _fullness_with(room: HostCapacity, demand: Demand) -> float:
    """Return the `fullness` after `with_demand`, without the cost of a copy."""
    memory_mib = room.memory_mib - room.vm_overhead_mib
    memory = (room.memory_taken_mib + demand.memory_mib) / (memory_mib if memory_mib > 0 else 1)
    cpus = (room.cpus_taken + demand.cpus) / (room.cpus * CPUS_SHARED or 1)
    return memory if memory > cpus else cpus


def _why_nowhere(demand: Demand, rooms: Sequence[HostCapacity]) -> str:
    rooms = sorted(rooms, key=lambda room: not room.is_among(demand.hosts))
    parts = [f"{room.host} {_lack(demand, room)}" for room in rooms[:_NAMED]]
    if len(rooms) > _NAMED:
        parts.append(f"{len(rooms) - _NAMED} more hosts cannot take it either")
    return "; ".join(parts) or "no host is alive"


def _why_there(demand: Demand, fitting: Sequence[HostCapacity], rooms: Sequence[HostCapacity]) -> str:
    """Explain why the first host of ``fitting`` was chosen."""
    parts = [f"{room.host} would be {_fullness_with(room, demand):.0%} full" for room in fitting[:_NAMED]]
    if len(fitting) > _NAMED:
        parts.append(f"{len(fitting) - _NAMED} more would be fuller")
    elif len(rooms) <= _NAMED:
        parts += [f"{room.host} {_lack(demand, room)}" for room in rooms if room not in fitting]
    parts += [
        f"{room.host} already has {_of_its_kind(demand, room)} of spread group {demand.spread!r}"
        for room in fitting[:_NAMED]
        if _of_its_kind(demand, room)
    ]
    parts += [
        f"{it.host} {each.summary}" for it in fitting[:_NAMED] for each in conditions_for(demand, it, Effect.NOTE)
    ]
    parts += [f"{it.host} keeps memory for a spare device" for it in fitting[1:_NAMED] if _takes_from_spare(demand, it)]
    if demand.prefer_hosts:
        parts.append(f"it prefers the hosts {','.join(demand.prefer_hosts)}")
    if fitting[0].host == demand.home:
        parts.append(f"it ran on {demand.home} until that host stopped")
    if fitting[0].host in demand.disk_hosts:
        parts.append(f"{fitting[0].host} has a replica of its disk")
    by_zone = Counter(zones_of_group(demand, rooms)) if demand.spread else {}
    parts += [f"zone {zone} has {count} of that group" for zone, count in sorted(by_zone.items())[:_NAMED]]
    if fitting[0].host not in demand.needs_restart_on:
        parts += [f"{it.host} would need a restart" for it in fitting[:_NAMED] if it.host in demand.needs_restart_on]
    failed_on = set(demand.failed_on) - {demand.avoid}
    parts += [f"an attempt on {it.host} has failed" for it in fitting[:_NAMED] if it.host in failed_on]
    if demand.avoid and any(room.host == demand.avoid for room in fitting):
        parts.append(f"{demand.avoid} has just failed to start it")
    return "; ".join(parts)
