"""Decides which roles a stopping machine keeps, and which guests must shut down before it goes. No I/O.

A machine keeps its storage and its vote while a guest needs them: while it has the guest's last complete replica, or
while the store would lose its quorum without it. The need ends when the guest's own host stops, or when another machine
returns. If neither happens, the guest is shut down while it still can be. So the order of the stops and the intervals
between them decide only where and when a guest shuts down.

Two machines never rely on each other. Each announces its stop in the store, which puts the announcements in one order.
A machine relies only on those that are not stopping or come after it, and all of these count it as gone.

Machines that stop together also keep the order of their roles: storage outlasts all their guests, so that the replicas
stay in sync, and the quorum outlasts all their storage.

Each look classifies every guest as a `Need`, and `_ACTIONS` says what the machine does about it. Apart from that, the
machine waits for the resyncs that will end a need (`vmc.model.last_replicas`), also for a VM that does not run now.

The records can hide such a need. After a guest has shut down in isolation, its primary replica drops the secondaries
once it has had the store back for a few seconds. So after an outage, the machine stays until that would have happened.
If it has not seen the store return, its storage server stops sooner than that, and a secondary can still take over.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from plasmacloud.cluster.supervisor.halt import STORAGE_ROLES
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.vmc.model.last_replicas import CATCHING_UP, DiskState, ReplicaMachines, disk_states

EVERYTHING: Final = STORAGE_ROLES | {"store"}
FOR_SLOW_GUESTS: Final = EVERYTHING | {"slow guests"}
"""Like `EVERYTHING`, but the time does not count against the limit of the wait. The guests have their own limits."""
PATIENCE_S: Final = 30.0
"""How long a guest needs a machine before it is shut down, and how long a wait may last without progress."""
REBOOT_PATIENCE_S: Final = 300.0
"""How long a reboot waits for the machine that rebooted before it."""
_OUTAGE_S: Final = 5.0
"""No guest shuts down in isolation during a shorter outage of the store."""
AFTER_OUTAGE_S: Final = 15.0
_FEWEST_REDUNDANT_VOTERS: Final = 3
_LONGEST_RESYNC_S: Final = 1200.0
"""This leaves five minutes of the longest stop for the guest's shutdown."""


class Intent(Enum):
    """What follows a machine's stop."""

    REBOOT = "reboot"  # A guest that still needs the machine is only paused, which costs less than its restart.
    SERVICE_STOP = "service-stop"  # Only the service stops, so nothing suggests that other hosts will lose their power.
    POWER_OFF = "power-off"
    UNKNOWN = "unknown"


class Guest(msgspec.Struct, frozen=True, kw_only=True):
    """A VM, as far as it depends on machines other than its host."""

    name: str
    uuid: str
    is_live: bool = True  # A live host runs it, or is about to.
    may_resume: bool = False  # Its host is absent, and still has its memory if it returns.
    is_stopping: bool = False
    is_migrating: bool = False
    replicas: ReplicaMachines = ReplicaMachines()
    is_replicated: bool = True  # whether a second server has a replica, even an outdated one


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """What a stopping machine knows. Without a quorum, the records behind it may be outdated."""

    roles: Mapping[str, Collection[str]]  # of each live machine
    others: tuple[MachineState, ...]  # the machines that answer
    stopping: frozenset[str]  # including this machine, and those that have stopped since its stop began
    successors: frozenset[str] = frozenset()  # the machines that have announced their stop after this one
    voters: Mapping[str, bool] = {}  # whether each voting member of the store works
    guests: tuple[Guest, ...] = ()
    has_quorum: bool = True


class Decision(msgspec.Struct, frozen=True):
    """What a stopping machine does until its next look."""

    needed: frozenset[str]  # the roles that keep running
    needed_by: tuple[str, ...] = ()  # the names of the VMs that they are kept for
    shut_down: tuple[str, ...] = ()  # the UUIDs of the VMs that must shut down or stay down
    awaited: frozenset[str] = frozenset()  # the machines whose replicas must stay in place until they are back


class Need(Enum):
    """The state of a guest that would lose its disk or the store's quorum with this machine."""

    RECENT = "recent"  # It is live, and its need may still pass.
    STOPPING = "stopping"  # It is live, and has begun to shut down within the patience.
    OVERDUE = "overdue"  # It is live, and its need has outlasted the patience.
    STUCK = "stuck"  # It is overdue, and no shutdown or migration has made progress for another patience.
    PAUSED = "paused"  # Its host is absent, and may return with its memory.
    DOWN = "down"  # It does not run, and must not boot just to be stopped.


class _Action(NamedTuple):
    waits: bool = False
    shuts_down: bool = False


_ACTIONS: Final[Mapping[Need, tuple[_Action, _Action]]] = {
    # need: (if the machine returns, if it stays away)
    Need.RECENT: (_Action(waits=True), _Action(waits=True)),
    Need.STOPPING: (_Action(waits=True), _Action(waits=True, shuts_down=True)),
    Need.OVERDUE: (_Action(), _Action(waits=True, shuts_down=True)),
    Need.STUCK: (_Action(), _Action(shuts_down=True)),
    Need.PAUSED: (_Action(), _Action()),
    Need.DOWN: (_Action(), _Action(shuts_down=True)),
}


class StopRule:
    """The decisions of one stop of the machine ``name``. Times are seconds on a monotonic clock."""

    def __init__(self, name: str, intent: Intent, began_s: float) -> None:
        self._name, self._intent, self._began_s = name, intent, began_s
        self._quorum_s = began_s  # when the store last answered
        self._has_missed_quorum = False
        self._needs_s: dict[str, float] = {}  # by UUID: since when each guest has needed this machine
        self._progress_s = began_s
        self._returned_s = -math.inf  # when the store's last outage ended
        self._resync_s = began_s  # when no last replica here was waiting in vain for its resync
        self._overdue: set[str] = set()  # the UUIDs of those whose need has outlasted the patience
        self._last = Decision(EVERYTHING)

    def decide(self, now: Situation, now_s: float) -> Decision:
        """Return the decision for the present situation. Call this again and again."""
        self._last = self._with_quorum(now, now_s) if now.has_quorum else self._without_quorum(now, now_s)
        return self._last

    def _with_quorum(self, now: Situation, now_s: float) -> Decision:
        if now_s >= self._quorum_s + _OUTAGE_S and self._has_missed_quorum:
            self._returned_s = now_s
        self._quorum_s, self._has_missed_quorum = now_s, False
        gone = (now.stopping - now.successors) | {self._name}
        ends_quorum = self._ends_quorum(now, gone)
        resyncing, stranded = self._last_replicas(now, gone, now_s)
        dependents = now.guests if ends_quorum else stranded
        needs = self._needs(dependents, now_s)
        returns = self._returns(now, dependents, ends_quorum=ends_quorum)
        actions = {guest: _ACTIONS[need][0 if returns else 1] for guest, need in needs.items()}

        waiting = [guest for guest, action in actions.items() if action.waits]
        waiting += [guest for guest in resyncing if guest.is_live or "host" not in now.roles.get(self._name, ())]
        waiting += self._unfinished_copies(now, now_s)
        ending = [guest.uuid for guest, action in actions.items() if action.shuts_down]
        shut_down = tuple(sorted(ending)) if _has_running_host(now) else ()  # Stopping hosts end their guests anyway.
        return Decision(
            FOR_SLOW_GUESTS if waiting else _roles_for_others(now, ends_quorum=ends_quorum),
            tuple(sorted({guest.name for guest in waiting})),
            shut_down,
            _awaited_machines(now, ends_all_guests=ends_quorum and bool(self._overdue and shut_down)),
        )

    def _ends_quorum(self, now: Situation, gone: Collection[str]) -> bool:
        """Return whether the store would lose its quorum without this machine's vote."""
        if self._intent is Intent.REBOOT and len(now.voters) < _FEWEST_REDUNDANT_VOTERS:
            return False  # No other machine's return would replace this vote.
        votes = sum(works for name, works in now.voters.items() if name not in gone)
        return self._name in now.voters and 2 * votes <= len(now.voters)

    def _last_replicas(self, now: Situation, gone: frozenset[str], now_s: float) -> tuple[list[Guest], list[Guest]]:
        """Return the guests whose last complete replica is here: those whose resync is awaited, and the others."""
        states = disk_states(self._name, gone, {guest.uuid: guest.replicas for guest in now.guests})
        awaited = CATCHING_UP if now_s < self._began_s + _LONGEST_RESYNC_S else ()
        resyncing, stranded = [], []
        for guest in now.guests:
            if states[guest.uuid] in awaited:
                resyncing.append(guest)
            elif states[guest.uuid] is DiskState.UNAFFECTED:
                continue
            elif guest.is_replicated or self._intent is not Intent.REBOOT:  # Otherwise, no wait can end its need.
                stranded.append(guest)
        return resyncing, stranded

    def _unfinished_copies(self, now: Situation, now_s: float) -> list[Guest]:
        """Return the VMs, running or not, whose only current replica may be here while a resync is possible.

        Only machines that are not stopping count, so that a power failure spends no battery on the disks of idle VMs.
        """
        stopping = now.stopping | {self._name}
        states = disk_states(self._name, stopping, {guest.uuid: guest.replicas for guest in now.guests})
        if DiskState.OUTDATED not in states.values():
            self._resync_s = now_s
        awaited = (*CATCHING_UP, DiskState.OUTDATED) if now_s < self._resync_s + PATIENCE_S else CATCHING_UP
        may_be_ahead = now_s < self._returned_s + AFTER_OUTAGE_S
        return [
            guest
            for guest in (now.guests if now_s < self._began_s + _LONGEST_RESYNC_S else ())
            if (not guest.is_live and states[guest.uuid] in awaited)
            or (may_be_ahead and self._name in guest.replicas.complete and guest.replicas.complete - stopping)
        ]

    def _returns(self, now: Situation, dependents: Iterable[Guest], *, ends_quorum: bool) -> bool:
        """Return whether this machine is expected back, so that its guests are paused and not shut down.

        A machine that stops alone is presumed to return. The guests whose only replica it has ever had wait for that.
        """
        if self._intent is Intent.UNKNOWN:
            return len(now.stopping) == 1 and not ends_quorum and not any(it.is_replicated for it in dependents)
        return self._intent is not Intent.POWER_OFF

    def _needs(self, dependents: Collection[Guest], now_s: float) -> dict[Guest, Need]:
        """Advance the timers, and classify the guests that depend on this machine.

        Each guest has its own patience, so that a voter's brief absence does not end all guests when one is overdue.
        """
        timed = (it.uuid for it in dependents if it.is_live or it.uuid in self._overdue)
        self._needs_s = {uuid: self._needs_s.get(uuid, now_s) for uuid in timed}
        patience_s = REBOOT_PATIENCE_S if self._intent is Intent.REBOOT else PATIENCE_S
        self._overdue = {uuid for uuid, since_s in self._needs_s.items() if now_s >= since_s + patience_s}
        live = [it for it in dependents if it.is_live]
        if not live or any(it.uuid not in self._overdue or it.is_stopping or it.is_migrating for it in live):
            self._progress_s = now_s
        return {guest: self._need_of(guest, now_s) for guest in dependents}

    def _need_of(self, guest: Guest, now_s: float) -> Need:
        is_overdue = guest.uuid in self._overdue
        if not guest.is_live:
            return Need.PAUSED if guest.may_resume and not is_overdue else Need.DOWN
        if is_overdue:
            return Need.OVERDUE if now_s < self._progress_s + PATIENCE_S else Need.STUCK
        return Need.STOPPING if guest.is_stopping else Need.RECENT

    def _without_quorum(self, now: Situation, now_s: float) -> Decision:
        """Outlast an election. In a longer outage, a guest runs on grants, for which it needs all its replicas."""
        is_voter, self._has_missed_quorum = self._name in now.voters, True
        names = sorted(it.name for it in now.guests if it.is_live and (is_voter or self._name in it.replicas.complete))
        if names and now_s < self._quorum_s + PATIENCE_S:
            return Decision(FOR_SLOW_GUESTS, tuple(names), self._last.shut_down)
        return Decision(needed_roles(now.others), (), self._last.shut_down)


def _has_running_host(now: Situation) -> bool:
    return any("host" in roles and name not in now.stopping for name, roles in now.roles.items())


def _roles_for_others(now: Situation, *, ends_quorum: bool) -> frozenset[str]:
    """Return the roles to keep once no guest needs this machine."""
    needed = needed_roles(now.others)
    if needed == {"store"} and not (ends_quorum or is_cluster_stop(now.roles, now.stopping)):
        return frozenset()  # The storage of the others may be waiting for this machine to return.
    return needed


def _awaited_machines(now: Situation, *, ends_all_guests: bool) -> frozenset[str]:
    """Return the machines whose replicas must stay in place until they are back."""
    if any(guest.is_live for guest in now.guests):
        return frozenset()  # The hold prevents takeovers, which a running guest may need.
    if ends_all_guests:
        return frozenset(now.roles)
    return now.stopping if is_cluster_stop(now.roles, now.stopping) else frozenset()


def needed_roles(others: Iterable[MachineState]) -> frozenset[str]:
    """Return the roles of this machine that other stopping machines still need in order to stop cleanly."""
    stopping = [state for state in others if state.stopping]
    if any(state.waits_for_slow_guests for state in stopping):
        return FOR_SLOW_GUESTS
    running = {role.name for state in stopping for role in state.roles if role.pid}
    return EVERYTHING if "host" in running else frozenset({"store"}) if running & STORAGE_ROLES else frozenset()


def is_cluster_stop(roles: Mapping[str, Collection[str]], stopping: Collection[str]) -> bool:
    """Return whether no guest can keep running, because all hosts or all storage servers are stopping.

    ``roles`` has the roles of each live machine. A witness has neither role, so it makes no difference.
    """
    groups = ({name for name in roles if role in roles[name]} for role in ("host", "pool"))
    return len(stopping) > 1 and any(group and group.issubset(stopping) for group in groups)
