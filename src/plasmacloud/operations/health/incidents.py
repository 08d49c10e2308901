"""Hosts that were lost, and how their VMs came back: worked out from the moves of the VMs, so nothing else is kept.

The moves of one loss have the host in common, and the moment at which the controller has seen it. A host is silent
before that: it renews its lease all the time, and is lost when the lease has run out.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final

import msgspec

from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.controller.capacity import demands, rooms
from plasmacloud.vmc.controller.placement import place
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Move, Phase

LEASE_NS: Final = 3_000_000_000
"""Of a host, unless it was told otherwise: so long ago it was last heard of when its lease runs out."""
_SAME_LOSS_NS: Final = 60_000_000_000
"""Another controller may see the same loss anew, a little later."""
_NEVER_NS: Final = 1 << 63


class Way(Enum):
    """How far a VM of a lost host is."""

    MOVING = "moving"  # it is being placed, its disk is being closed, or it is being started
    BACK = "back"
    WAITS = "waits"  # no host can take it
    OVER = "over"  # it is not to run any more, or has ended


_WAYS: Final = {
    Phase.FENCING: Way.MOVING,
    Phase.STARTING: Way.MOVING,
    Phase.WAITING: Way.WAITS,
    Phase.RUNNING: Way.BACK,
    Phase.MIGRATING: Way.BACK,
}
"""Of one that has begun a new generation since."""


class Return(msgspec.Struct, frozen=True, kw_only=True):
    """Of one VM. Moments are 0 until they have come. ``why``: it waits."""

    vm: str
    way: Way
    to: str = ""
    placed_ns: int = 0
    fenced_ns: int = 0
    back_ns: int = 0
    why: str = ""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One part of a failover. ``took_ns`` None: it has not begun; ``done`` False: it goes on."""

    name: str
    says: str
    took_ns: int | None = None
    done: bool = False


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """``began_ns``: when the host was last heard of. ``confirmed``: whose word it was that it is dead."""

    host: str
    began_ns: int
    detected_ns: int
    returns: tuple[Return, ...]
    restarted: bool = False
    confirmed: str = ""

    @property
    def id(self) -> str:
        """For good, in addresses of pages."""
        return f"{self.host}-{self.detected_ns // 1_000_000}"

    @property
    def what(self) -> str:
        """Dead is who was silent for so long that the controller has given his VMs away."""
        if self.restarted:
            return f"{self.host} restarted"
        return f"{self.host} {'died' if any(each.placed_ns for each in self.returns) else 'fell silent'}"

    @property
    def under_way(self) -> bool:
        """Some VM is still to come back, and will."""
        return any(each.way is Way.MOVING for each in self.returns)

    @property
    def back(self) -> int:
        """How many VMs run again."""
        return sum(each.way is Way.BACK for each in self.returns)

    @property
    def took_ns(self) -> int:
        """From the host's last word until the last VM was back; 0: none is."""
        return max((each.back_ns - self.began_ns for each in self.returns if each.back_ns), default=0)


_Loss = list[tuple[str, Move]]
"""The VMs of a host, and the move with which each has left it."""


def find_incidents(snapshot: Snapshot) -> list[Incident]:
    """The newest first."""
    unplaced = _unplaced(snapshot.inventory)
    found = []
    for host, moves in _moves_of_losses(snapshot.moves).items():
        *earlier, last = _apart(moves)
        still = unplaced.pop(host) if host in unplaced and not _was_back_since(snapshot, host, last) else {}
        found += [_incident(snapshot, host, loss, {}) for loss in earlier]
        found.append(_incident(snapshot, host, last, still))
    for host, still in unplaced.items():
        since_ns = snapshot.lost_since_ns.get(host, 0)
        returns = tuple(still[name] for name in sorted(still))
        found.append(
            Incident(host=host, began_ns=since_ns and since_ns - LEASE_NS, detected_ns=since_ns, returns=returns)
        )
    return sorted(found, key=lambda incident: incident.detected_ns or snapshot.now_ns, reverse=True)


def steps(incident: Incident, now_ns: int) -> tuple[Step, ...]:
    """Detect, place, fence, boot: of all its VMs together, each from the end of the one before."""
    moving = [each for each in incident.returns if each.way in (Way.MOVING, Way.BACK)]
    hosts = sorted({each.to for each in moving if each.to})
    fenced = bool(moving) and all(each.fenced_ns for each in moving)
    says = {
        "place": f"{_vms(len(moving))} to {', '.join(hosts)}" if hosts else "looking for room",
        "fence": "proof: its way to the disks is closed" if fenced else "closing its way to the disks",
        "boot": f"{incident.back} of {len(moving)} run",
    }
    word = f"dead, says {incident.confirmed}" if incident.confirmed else "its lease ran out"
    if incident.restarted:
        word = "it has started anew"
    found = [Step(name="detect", says=word, took_ns=incident.detected_ns - incident.began_ns, done=True)]
    end_ns, open_ = incident.detected_ns, True
    for name, moments in (
        ("place", [each.placed_ns for each in moving]),
        ("fence", [each.fenced_ns for each in moving]),
        ("boot", [each.back_ns for each in moving]),
    ):
        if not open_ or not moving:
            found.append(Step(name=name, says=""))
        elif all(moments):
            found.append(Step(name=name, says=says[name], took_ns=max(0, max(moments) - end_ns), done=True))
            end_ns = max(end_ns, *moments)
        else:
            open_ = False
            found.append(Step(name=name, says=says[name], took_ns=max(0, now_ns - end_ns)))
    return tuple(found)


def _vms(count: int) -> str:
    return "1 VM" if count == 1 else f"{count} VMs"


def _is_lost(inventory: Inventory, host: str) -> bool:
    there = inventory.hosts.get(host)
    return there is None or there.lease is None


def _was_back_since(snapshot: Snapshot, host: str, loss: _Loss) -> bool:
    """Whether it is lost once more: the moves are those of an earlier time."""
    detected_ns = loss[0][1].detected_ns
    if (seen_ns := snapshot.lost_since_ns.get(host, 0)) > detected_ns + _SAME_LOSS_NS:
        return True
    there = snapshot.inventory.hosts.get(host)
    return not seen_ns and there is not None and there.record is not None and there.record.started_ns > detected_ns


def _moves_of_losses(moves: Mapping[str, tuple[Move, ...]]) -> dict[str, _Loss]:
    """By the host that was lost; in the order in which that was seen."""
    causes = (Cause.HOST_LOST.value, Cause.HOST_RESTARTED.value)
    found: dict[str, _Loss] = {}
    for vm, known in moves.items():
        for move in known:
            if move.cause in causes and move.from_host and move.detected_ns and not move.problem:
                found.setdefault(move.from_host, []).append((vm, move))
    return {host: sorted(each, key=lambda part: part[1].detected_ns) for host, each in found.items()}


def _apart(moves: _Loss) -> list[_Loss]:
    """Of one host: its losses, one by one."""
    parts: list[_Loss] = []
    for vm, move in moves:
        last = parts[-1] if parts else []
        another = any(vm == other for other, _ in last)
        if not last or another or move.detected_ns - last[0][1].detected_ns > _SAME_LOSS_NS:
            parts.append([])
        parts[-1].append((vm, move))
    return parts


def _incident(snapshot: Snapshot, host: str, moves: _Loss, still: Mapping[str, Return]) -> Incident:
    first = moves[0][1]
    restarted = first.cause == Cause.HOST_RESTARTED.value
    returns = {vm: _return(vm, snapshot.inventory.vms.get(vm), move, snapshot.moves[vm]) for vm, move in moves}
    return Incident(
        host=host,
        began_ns=first.detected_ns - (0 if restarted else LEASE_NS),
        detected_ns=first.detected_ns,
        returns=tuple(sorted({**still, **returns}.values(), key=lambda each: (each.back_ns or _NEVER_NS, each.vm))),
        restarted=restarted,
        confirmed=next((move.confirmed for _, move in moves if move.confirmed), ""),
    )


def _return(name: str, vm: Vm | None, move: Move, moves: Iterable[Move]) -> Return:
    """By the first generation since the loss that ran; the one that was begun then may have been overtaken."""
    ran = next((each for each in moves if each.generation >= move.generation and each.running_ns), None)
    owner = vm.owner if vm is not None and vm.owner is not None and vm.owner.uuid == move.uuid else None
    way = Way.BACK if ran is not None else Way.OVER if owner is None else _WAYS.get(owner.phase, Way.OVER)
    last = ran or move
    return Return(
        vm=name,
        way=way,
        to=last.to_host,
        placed_ns=last.committed_ns,
        fenced_ns=last.fenced_ns,
        back_ns=last.running_ns,
        why=owner.reason if way is Way.WAITS and owner is not None else "",
    )


def _unplaced(inventory: Inventory) -> dict[str, dict[str, Return]]:
    """VMs that still belong to a host without a lease, by that host: they are about to move, or have no room."""
    there = {
        vm.name: vm.owner.host
        for vm in inventory.vms.values()
        if vm.owner is not None
        and vm.owner.host
        and vm.owner.phase in _WAYS
        and vm.spec is not None
        and vm.spec.running
        and not vm.spec.deleted
        and not vm.illegible
        and _is_lost(inventory, vm.owner.host)
    }
    if not there:
        return {}
    choices = place(demands(inventory, dict.fromkeys(there, "")), rooms(inventory, without=there))
    found: dict[str, dict[str, Return]] = {}
    for name, host in there.items():
        choice = choices.get(name)
        goes = choice is not None and bool(choice.host)
        why = "" if goes else choice.why if choice is not None else "its pool is not there"
        found.setdefault(host, {})[name] = Return(vm=name, way=Way.MOVING if goes else Way.WAITS, why=why)
    return found
