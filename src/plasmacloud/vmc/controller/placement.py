"""Which VM goes to which host: one pure function for every launch and every failover, which says why.

The VMs with the highest priority choose first, and of those the largest, since they fit in the fewest places. Each
goes to the host that has the least of its memory and processors taken once the VM is there, so VMs spread, and hosts of
different sizes fill evenly. Those that are to be kept apart (`Demand.spread`) go where the fewest of their kind are.
Equal hosts are told apart by their names: the same question always has the same answer.

Memory is never promised twice. Processors are shared: up to `CPUS_SHARED` virtual ones for each real one, but no VM has
more than its host.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.network.names import bridge_of, network_of

CPUS_SHARED: Final = 4
_NAMED: Final = 5  # hosts in an explanation


class Room(msgspec.Struct, frozen=True, kw_only=True):
    """A living host: all that it has, and what the VMs that belong to it take of that, those on their way included."""

    host: str
    cpus: int
    memory_mib: int
    cpus_taken: int = 0
    memory_taken_mib: int = 0
    spread: Mapping[str, int] = {}
    """How many VMs it has of each kind that is to be kept apart."""
    closed: bool = False
    """It is drained, and gets no VMs."""
    tunnels: bool = False
    bridges: tuple[str, ...] = ()
    ovn: bool = False
    certificate: bool = False
    hardware: int = 1
    """The newest hardware version that it can provide."""


class Demand(msgspec.Struct, frozen=True, kw_only=True):
    """A VM that needs a host. ``avoid``: a host that has just failed to start it; taken only if no other has room.

    ``spread``: it had better not run where others with the same word do. ``segment``: as in `VmSpec`. ``tls``: so its
    disk is reached, and that needs a certificate.
    """

    vm: str
    cpus: int
    memory_mib: int
    avoid: str = ""
    priority: int = 0
    spread: str = ""
    segment: str = ""
    tls: bool = False
    hardware: int = 1
    among: frozenset[str] | None = None  # the hosts that reach its disk, if not all do


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """Where a VM goes, and why; without a host: why nowhere."""

    vm: str
    host: str = ""
    why: str


def place(demands: Iterable[Demand], rooms: Iterable[Room]) -> Mapping[str, Choice]:
    """A `Choice` for each VM, by name. Each choice takes its room before the next is made."""
    free = {room.host: room for room in sorted(rooms, key=lambda room: room.host)}
    choices: dict[str, Choice] = {}
    for demand in sorted(demands, key=_turn):
        choice = _choose(demand, tuple(free.values()))
        choices[demand.vm] = choice
        if choice.host:
            free[choice.host] = with_demand(free[choice.host], demand)
    return choices


def _turn(demand: Demand) -> tuple[int, int, int, str]:
    """Who chooses first."""
    return -demand.priority, -demand.memory_mib, -demand.cpus, demand.vm


def _choose(demand: Demand, rooms: Sequence[Room]) -> Choice:
    fitting = [room for room in rooms if fits(demand, room)]
    if not fitting:
        return Choice(vm=demand.vm, why=_why_nowhere(demand, rooms))
    fitting.sort(
        key=lambda room: (
            room.host == demand.avoid,
            _of_its_kind(demand, room),
            fullness(with_demand(room, demand)),
            room.host,
        )
    )
    return Choice(vm=demand.vm, host=fitting[0].host, why=_why_there(demand, fitting, rooms))


def _of_its_kind(demand: Demand, room: Room) -> int:
    """How many VMs are there from which this one is to be kept apart."""
    return room.spread.get(demand.spread, 0) if demand.spread else 0


def fits(demand: Demand, room: Room) -> bool:
    """Whether there is room for it."""
    return (
        not room.closed
        and not _lacks_network(demand, room)
        and (room.certificate or not demand.tls)
        and demand.hardware <= room.hardware
        and demand.cpus <= room.cpus
        and demand.memory_mib <= room.memory_mib - room.memory_taken_mib
        and demand.cpus <= room.cpus * CPUS_SHARED - room.cpus_taken
    )


def _lacks_network(demand: Demand, room: Room) -> str:
    """Why the VM's card cannot be put there where it belongs; nothing: it can."""
    if demand.among is not None and room.host not in demand.among:
        return "does not reach its disk"
    if is_on_ovn(demand.segment):
        return "" if room.ovn else "runs no OVN"
    if bridge := bridge_of(demand.segment):
        return "" if bridge in room.bridges else f"has no bridge {bridge}"
    return (
        f"has no way to other hosts for the network {network_of(demand.segment)}"
        if demand.segment and not room.tunnels
        else ""
    )


def _lack(demand: Demand, room: Room) -> str:
    """What a host that does not fit lacks, in words."""
    if room.closed:
        return "is drained"
    if lack := _lacks_network(demand, room):
        return lack
    if demand.tls and not room.certificate:
        return "has no certificate, and the disk is reached over TLS only"
    if demand.hardware > room.hardware:
        return f"does not support hardware version {demand.hardware}"
    if demand.cpus > room.cpus:
        return f"has {cpus_in_words(room.cpus)}, {demand.cpus} are needed"
    free_mib = max(0, room.memory_mib - room.memory_taken_mib)
    if demand.memory_mib > free_mib:
        return f"has {free_mib} of {room.memory_mib} MiB free, {demand.memory_mib} are needed"
    return f"shares its {cpus_in_words(room.cpus)} among {room.cpus_taken} virtual ones already"


def cpus_in_words(cpus: int) -> str:
    """``1 CPU``, ``2 CPUs``."""
    return "1 CPU" if cpus == 1 else f"{cpus} CPUs"


def with_demand(room: Room, demand: Demand) -> Room:
    """As it is once the VM is there."""
    return msgspec.structs.replace(
        room,
        cpus_taken=room.cpus_taken + demand.cpus,
        memory_taken_mib=room.memory_taken_mib + demand.memory_mib,
        spread={**room.spread, demand.spread: _of_its_kind(demand, room) + 1} if demand.spread else room.spread,
    )


def fullness(room: Room) -> float:
    """The larger of the two shares that are taken, 0 to 1."""
    return max(room.memory_taken_mib / max(1, room.memory_mib), room.cpus_taken / max(1, room.cpus * CPUS_SHARED))


def _why_nowhere(demand: Demand, rooms: Sequence[Room]) -> str:
    parts = [f"{room.host} {_lack(demand, room)}" for room in rooms[:_NAMED]]
    if len(rooms) > _NAMED:
        parts.append(f"{len(rooms) - _NAMED} more have no room either")
    return "; ".join(parts) or "no host is alive"


def _why_there(demand: Demand, fitting: Sequence[Room], rooms: Sequence[Room]) -> str:
    """The chosen host is the first of ``fitting``."""
    parts = [f"{room.host} would be {fullness(with_demand(room, demand)):.0%} full" for room in fitting[:_NAMED]]
    if len(fitting) > _NAMED:
        parts.append(f"{len(fitting) - _NAMED} more would be fuller")
    elif len(rooms) <= _NAMED:
        parts += [f"{room.host} {_lack(demand, room)}" for room in rooms if room not in fitting]
    parts += [
        f"{room.host} has {_of_its_kind(demand, room)} of {demand.spread!r} already"
        for room in fitting[:_NAMED]
        if _of_its_kind(demand, room)
    ]
    if any(room.host == demand.avoid for room in fitting):
        parts.append(f"{demand.avoid} has just failed to start it")
    return "; ".join(parts)
