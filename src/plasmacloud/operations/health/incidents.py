"""Incidents: lost hosts and the recovery of their VMs, derived from the VMs' move records with no extra state.

The moves of one incident share the source host and the time at which the controller detected the loss. The host failed
before that: it is only considered lost once its lease has expired.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final

import msgspec

from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.controller.capacity import demands, host_capacities
from plasmacloud.vmc.controller.placement import place
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Move, Phase

LEASE_NS: Final = 3_000_000_000
"""The default host lease TTL, and so the time between a host's last renewal and the detection of its loss."""
_SAME_LOSS_NS: Final = 60_000_000_000
"""Detections this close together are one incident, because a new controller may detect the same loss again."""
_FAILURES: Final = frozenset(
    it.value for it in (Cause.HOST_LOST, Cause.HOST_RESTARTED, Cause.ENDED, Cause.WRITES_LOST, Cause.CUT_OFF)
)
_NAMED_HOSTS: Final = 5
_NEVER_NS: Final = 1 << 63


class RecoveryState(Enum):
    """The recovery state of a VM from a lost host."""

    MOVING = "moving"  # being placed, fenced or started
    BACK = "back"
    WAITS = "waits"  # no host can take it
    OVER = "over"  # no longer meant to run, or has exited


_STATE_BY_PHASE: Final = {
    Phase.FENCING: RecoveryState.MOVING,
    Phase.STARTING: RecoveryState.MOVING,
    Phase.WAITING: RecoveryState.WAITS,
    Phase.RUNNING: RecoveryState.BACK,
    Phase.MIGRATING: RecoveryState.BACK,
}
"""The recovery state of a VM by its current phase."""


class Recovery(msgspec.Struct, frozen=True, kw_only=True):
    """The recovery of one VM. Timestamps are 0 until reached. ``why`` is the reason if the VM is waiting."""

    vm: str
    way: RecoveryState
    to: str = ""
    placed_ns: int = 0
    fenced_ns: int = 0
    back_ns: int = 0
    why: str = ""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a failover. ``took_ns`` is None until it starts, or if the time of the loss is unknown."""

    name: str
    says: str
    took_ns: int | None = None
    done: bool = False
    running: bool = False


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """The loss of a host. ``began_ns`` is when it was last seen. ``confirmed`` is who declared it dead, if anyone."""

    host: str
    began_ns: int
    detected_ns: int
    returns: tuple[Recovery, ...]
    restarted: bool = False
    confirmed: str = ""

    @property
    def id(self) -> str:
        """A stable identifier, used in URLs."""
        return f"{self.host}-{self.detected_ns // 1_000_000}"

    @property
    def what(self) -> str:
        """A short description. A host "died" once the controller has reassigned its VMs."""
        if self.restarted:
            return f"{self.host} restarted"
        return f"{self.host} {'died' if any(each.placed_ns for each in self.returns) else 'stopped responding'}"

    @property
    def under_way(self) -> bool:
        """Whether any VM is still recovering."""
        return any(each.way is RecoveryState.MOVING for each in self.returns)

    @property
    def back(self) -> int:
        """The number of VMs that are running again."""
        return sum(each.way is RecoveryState.BACK for each in self.returns)

    @property
    def took_ns(self) -> int:
        """The time from when the host was last seen until the last VM was back, or 0 if none is back."""
        return max((each.back_ns - self.began_ns for each in self.returns if each.back_ns), default=0)


_Loss = list[tuple[str, Move]]
"""The VMs of a lost host, each with the move that took it off the host."""


def find_incidents(snapshot: Snapshot) -> list[Incident]:
    """Return all incidents, newest first."""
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
    """Return the detect, place, fence and boot steps for all VMs together, each timed from the end of the last."""
    moving = [each for each in incident.returns if each.way in (RecoveryState.MOVING, RecoveryState.BACK)]
    hosts = sorted({each.to for each in moving if each.to})
    fenced = bool(moving) and all(each.fenced_ns for each in moving)
    targets = ", ".join(hosts) if len(hosts) <= _NAMED_HOSTS else f"{len(hosts)} hosts"
    says = {
        "place": f"{_vms(len(moving))} to {targets}" if hosts else "waiting for the host to return, or for capacity",
        "fence": "proof: the host is fenced from the disks" if fenced else "waiting for the pool to fence the host",
        "boot": f"{incident.back} of {len(moving)} running",
    }
    word = f"confirmed dead by {incident.confirmed}" if incident.confirmed else "its lease expired"
    if incident.restarted:
        word = "the host restarted"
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
            found.append(Step(name=name, says=says[name], took_ns=max(0, now_ns - end_ns), running=True))
    return tuple(step if incident.detected_ns else msgspec.structs.replace(step, took_ns=None) for step in found)


def awaits_restart(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a failure, such as the reboot of its host, has ended a VM's guest and no new one runs yet."""
    if (owner := vm.owner) is None:
        return False
    if owner.phase in (Phase.FENCING, Phase.STARTING):
        return owner.cause in _FAILURES
    lease = inventory.hosts[owner.host].lease if owner.host in inventory.hosts else None
    return owner.phase in (Phase.RUNNING, Phase.MIGRATING) and (lease is None or lease.incarnation != owner.incarnation)


def _vms(count: int) -> str:
    return "1 VM" if count == 1 else f"{count} VMs"


def _is_lost(inventory: Inventory, host: str) -> bool:
    there = inventory.hosts.get(host)
    return there is None or there.lease is None


def _was_back_since(snapshot: Snapshot, host: str, loss: _Loss) -> bool:
    """Return whether the host has returned since ``loss``, so that its current absence is a new incident."""
    detected_ns = loss[0][1].detected_ns
    if (seen_ns := snapshot.lost_since_ns.get(host, 0)) > detected_ns + _SAME_LOSS_NS:
        return True
    there = snapshot.inventory.hosts.get(host)
    return not seen_ns and there is not None and there.record is not None and there.record.started_ns > detected_ns


def _moves_of_losses(moves: Mapping[str, tuple[Move, ...]]) -> dict[str, _Loss]:
    """Group the failover moves by lost host, in order of detection."""
    causes = (Cause.HOST_LOST.value, Cause.HOST_RESTARTED.value)
    found: dict[str, _Loss] = {}
    for vm, known in moves.items():
        for move in known:
            if move.cause in causes and move.from_host and move.detected_ns and not move.problem:
                found.setdefault(move.from_host, []).append((vm, move))
    return {host: sorted(each, key=lambda part: part[1].detected_ns) for host, each in found.items()}


def _apart(moves: _Loss) -> list[_Loss]:
    """Split the failover moves of one host into separate incidents."""
    parts: list[_Loss] = []
    for vm, move in moves:
        last = parts[-1] if parts else []
        another = any(vm == other for other, _ in last)
        if not last or another or move.detected_ns - last[0][1].detected_ns > _SAME_LOSS_NS:
            parts.append([])
        parts[-1].append((vm, move))
    return parts


def _incident(snapshot: Snapshot, host: str, moves: _Loss, still: Mapping[str, Recovery]) -> Incident:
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


def _return(name: str, vm: Vm | None, move: Move, moves: Iterable[Move]) -> Recovery:
    """Describe a VM's recovery by the first generation that ran after the loss; ``move`` may have been superseded."""
    ran = next((each for each in moves if each.generation >= move.generation and each.running_ns), None)
    owner = vm.owner if vm is not None and vm.owner is not None and vm.owner.uuid == move.uuid else None
    way = (
        RecoveryState.BACK
        if ran is not None
        else RecoveryState.OVER
        if owner is None
        else _STATE_BY_PHASE.get(owner.phase, RecoveryState.OVER)
    )
    last = ran or move
    return Recovery(
        vm=name,
        way=way,
        to=last.to_host,
        placed_ns=last.committed_ns,
        fenced_ns=last.fenced_ns,
        back_ns=last.running_ns,
        why=owner.reason if way is RecoveryState.WAITS and owner is not None else "",
    )


def _unplaced(inventory: Inventory) -> dict[str, dict[str, Recovery]]:
    """Return, by host, the VMs still assigned to a host without a lease. They are about to move, or do not fit."""
    there = {
        vm.name: vm.owner.host
        for vm in inventory.vms.values()
        if vm.owner is not None
        and vm.owner.host
        and vm.owner.phase in _STATE_BY_PHASE
        and vm.spec is not None
        and vm.spec.running
        and not vm.spec.deleted
        and not vm.illegible
        and _is_lost(inventory, vm.owner.host)
    }
    if not there:
        return {}
    choices = place(demands(inventory, dict.fromkeys(there, "")), host_capacities(inventory, without=there))
    found: dict[str, dict[str, Recovery]] = {}
    for name, host in there.items():
        choice = choices.get(name)
        goes = choice is not None and bool(choice.host)
        why = "" if goes else choice.why if choice is not None else "its pool is offline"
        found.setdefault(host, {})[name] = Recovery(
            vm=name, way=RecoveryState.MOVING if goes else RecoveryState.WAITS, why=why
        )
    return found
