"""Brings the stored incidents up to date with the hosts' leases and the VMs' moves. No I/O.

`history_recorder` stores the result, and readers apply the same function, so they need not wait for it. A finished
recovery never changes, and so it outlives its VM and that VM's moves.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.controller.capacity import demands, host_capacities
from plasmacloud.vmc.controller.placement import place
from plasmacloud.vmc.model.incidents import Incident, Recovery, RecoveryState
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Move, Phase

KEPT_PER_KIND: Final = 50
"""So many incidents are kept with a failover, and again without, so that a flapping host displaces no failover."""
LEASE_NS: Final = 3_000_000_000
"""The default host lease TTL, and so the time between a host's last renewal and the detection of its loss."""
_SAME_LOSS_NS: Final = 60_000_000_000
"""Detections this close together are one incident, because a new controller may detect the same loss again."""
_LOSSES: Final = (Cause.HOST_LOST.value, Cause.HOST_RESTARTED.value)
_FINISHED: Final = (RecoveryState.BACK, RecoveryState.OVER)
_NEVER_NS: Final = 1 << 63
_STATE_BY_PHASE: Final = {
    Phase.FENCING: RecoveryState.MOVING,
    Phase.STARTING: RecoveryState.MOVING,
    Phase.WAITING: RecoveryState.WAITS,
    Phase.RUNNING: RecoveryState.BACK,
    Phase.MIGRATING: RecoveryState.BACK,
}

Moves = Mapping[str, Sequence[Move]]


def current_incidents(
    stored: Iterable[Incident], inventory: Inventory, moves: Moves, lost_since_ns: Mapping[str, int], now_ns: int = 0
) -> list[Incident]:
    """Return all incidents, newest first. ``lost_since_ns`` has the losses that the caller has witnessed.

    Only the recorder passes ``now_ns``, and so begins an incident for a host without VMs.
    """
    by_host: dict[str, list[Incident]] = {}
    for incident in sorted(stored, key=lambda each: each.detected_ns):
        by_host.setdefault(incident.host, []).append(incident)
    losses, unplaced = _losses(moves), _unplaced(inventory)
    found: list[Incident] = []
    for name in sorted({*by_host, *losses, *unplaced, *inventory.hosts}):
        host, since_ns = inventory.hosts.get(name), lost_since_ns.get(name, 0)
        history = _History(name, inventory, by_host.get(name, []))
        history.end_if_back(since_ns)
        is_absent = name in unplaced or bool(now_ns and host and host.record and not (host.lease or host.stopping))
        if is_absent and since_ns:
            history.begin(since_ns)
        for vm, move in losses.get(name, ()):
            history.add(_recovery(vm, inventory.vms.get(vm), move, moves[vm]), move)
        history.end_if_back(since_ns)
        if is_absent:
            history.begin(since_ns or now_ns)
        found += history.finished(unplaced.get(name, {}))
    return list(_kept(sorted(found, key=lambda each: each.detected_ns or _NEVER_NS, reverse=True)))


class _History:
    """The incidents of one host, oldest first."""

    def __init__(self, host: str, inventory: Inventory, stored: list[Incident]) -> None:
        self._host, self._inventory, self._incidents = host, inventory, stored
        self._index_of = {each.move: index for index, it in enumerate(stored) for each in it.returns if each.move}
        self._current: set[str] = set()  # the moves that are still in the store

    def end_if_back(self, lost_since_ns: int) -> None:
        """End the incidents after which the host has returned, even if it is lost again."""
        host = self._inventory.hosts.get(self._host)
        self._incidents.sort(key=lambda each: each.detected_ns)
        for index, it in enumerate(self._incidents):
            if it.ended_ns:
                continue
            started_ns = host.record.started_ns if host and host.record else 0
            has_started = it.failed_over and started_ns > it.detected_ns
            is_lost_again = has_started or lost_since_ns > it.detected_ns + _SAME_LOSS_NS
            if host is None or host.lease or is_lost_again or index + 1 < len(self._incidents):
                back_ns = host.lease.since_ns if host and host.lease else started_ns
                self._incidents[index] = replace(it, ended_ns=max(back_ns, it.detected_ns, 1))

    def begin(self, at_ns: int) -> None:
        """Begin an incident, unless the host's absence has one."""
        if not self._incidents or self._incidents[-1].ended_ns:
            self._incidents.append(Incident(host=self._host, began_ns=at_ns and at_ns - LEASE_NS, detected_ns=at_ns))

    def add(self, recovery: Recovery, move: Move) -> None:
        """Note the present state of a VM that a move has taken off the host."""
        self._current.add(recovery.move)
        index = self._index_of.get(recovery.move)
        if index is None:
            index = self._incident_of(recovery.vm, move)
        incident = self._incidents[index]
        if not any(each.move == recovery.move and each.way in _FINISHED for each in incident.returns):
            others = (it for it in incident.returns if it.move != recovery.move and (it.move or it.vm != recovery.vm))
            confirmed = incident.confirmed or move.confirmed
            self._incidents[index] = replace(incident, returns=(*others, recovery), confirmed=confirmed)

    def _incident_of(self, vm: str, move: Move) -> int:
        """Return the index of the incident to which a new move belongs, which may be a new one too."""
        restarted, at_ns = move.cause == Cause.HOST_RESTARTED.value, move.detected_ns
        for index, it in reversed(list(enumerate(self._incidents))):
            earliest_ns = it.detected_ns - (_SAME_LOSS_NS if restarted == it.restarted or it.ended_ns else 0)
            if at_ns < earliest_ns or any(each.move and each.vm == vm for each in it.returns):
                continue
            is_near = at_ns <= it.detected_ns + _SAME_LOSS_NS
            has_waited = any(each.vm == vm for each in it.returns) and at_ns <= it.ended_ns + _SAME_LOSS_NS
            is_during = at_ns <= it.ended_ns or not (it.ended_ns or it.failed_over)
            if is_during or has_waited or (is_near and (restarted or it.failed_over)):
                if not it.failed_over:  # The controller's time is the more exact one.
                    began_ns = at_ns - LEASE_NS if is_near and not restarted else it.began_ns
                    detected_ns = at_ns if is_near else it.detected_ns
                    self._incidents[index] = replace(
                        it, began_ns=began_ns, detected_ns=detected_ns, restarted=restarted
                    )
                return index
        began_ns = at_ns - (0 if restarted else LEASE_NS)
        self._incidents.append(Incident(host=self._host, began_ns=began_ns, detected_ns=at_ns, restarted=restarted))
        return len(self._incidents) - 1

    def finished(self, unplaced: Mapping[str, Recovery]) -> Iterator[Incident]:
        """Yield the incidents. ``unplaced`` are the VMs that the lost host still has."""
        for it in self._incidents:
            still = {} if it.ended_ns else unplaced
            known = filter(None, (self._settled(each) for each in it.returns if each.vm not in still))
            returns = sorted((*known, *still.values()), key=lambda each: (each.back_ns or _NEVER_NS, each.vm))
            yield replace(it, returns=tuple(returns))

    def _settled(self, recovery: Recovery) -> Recovery | None:
        """End a recovery whose records are gone. Return None if the VM has continued on the host that returned."""
        if recovery.way in _FINISHED or recovery.move in self._current:
            return recovery
        vm = self._inventory.vms.get(recovery.vm)
        if not recovery.move and vm is not None and _is_wanted(vm) and vm.owner:
            if vm.owner.phase is Phase.WAITING:
                return replace(recovery, way=RecoveryState.WAITS, why=vm.owner.reason)
            if vm.owner.phase in _STATE_BY_PHASE:
                return None
        return replace(recovery, way=RecoveryState.OVER, why="")


def _kept(incidents: Iterable[Incident]) -> Iterator[Incident]:
    counts = Counter[bool]()
    for incident in incidents:
        counts[incident.failed_over] += 1
        if counts[incident.failed_over] <= KEPT_PER_KIND or not incident.ended_ns:
            yield incident


def _losses(moves: Moves) -> dict[str, list[tuple[str, Move]]]:
    """Group the failover moves by lost host, in order of detection."""
    found: dict[str, list[tuple[str, Move]]] = {}
    for vm, known in moves.items():
        for move in known:
            if move.cause in _LOSSES and move.from_host and move.detected_ns and not move.problem:
                found.setdefault(move.from_host, []).append((vm, move))
    return {host: sorted(each, key=lambda part: part[1].detected_ns) for host, each in found.items()}


def _recovery(name: str, vm: Vm | None, move: Move, moves: Iterable[Move]) -> Recovery:
    """Describe a VM's recovery by the first generation that ran after the loss; ``move`` may have been superseded."""
    ran = next((each for each in moves if each.generation >= move.generation and each.running_ns), None)
    owner = vm.owner if vm is not None and vm.owner is not None and vm.owner.uuid == move.uuid else None
    way = RecoveryState.OVER if owner is None else _STATE_BY_PHASE.get(owner.phase, RecoveryState.OVER)
    last = ran or move
    return Recovery(
        vm=name,
        way=RecoveryState.BACK if ran else way,
        to=last.to_host,
        placed_ns=last.committed_ns,
        fenced_ns=last.fenced_ns,
        back_ns=last.running_ns,
        why=owner.reason if not ran and way is RecoveryState.WAITS and owner is not None else "",
        move=hashlib.sha256(f"{move.uuid}/{move.generation}/{move.detected_ns}".encode()).hexdigest()[:12],
    )


def _is_wanted(vm: Vm) -> bool:
    return vm.spec is not None and vm.spec.running and not vm.spec.deleted and not vm.illegible


def _unplaced(inventory: Inventory) -> dict[str, dict[str, Recovery]]:
    """Return, by host, the VMs still assigned to a host without a lease. They are about to move, or do not fit."""
    alive = {name for name, host in inventory.hosts.items() if host.lease is not None}
    there = {
        vm.name: vm.owner.host
        for vm in inventory.vms.values()
        if vm.owner and vm.owner.host and vm.owner.host not in alive
        if vm.owner.phase in _STATE_BY_PHASE and _is_wanted(vm)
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
