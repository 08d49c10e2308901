"""Decides which roles a stopping machine keeps, and which guests must shut down before it goes. No I/O.

A machine keeps its storage and its vote while a guest needs them: while it has the guest's last complete replica, or
while the store would lose its quorum without it. The need ends when the guest's own host stops, or when another machine
returns. If neither happens, the guest is shut down while it still can be. So the order of the stops and the intervals
between them decide only where and when a guest shuts down.

Two machines never rely on each other. Each announces its stop in the store, which puts the announcements in one order.
A machine relies only on those that are not stopping or come after it, and all of these count it as gone.

Machines that stop together also keep the order of their roles: storage outlasts all their guests, so that the replicas
stay in sync, and the quorum outlasts all their storage.
"""

from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from typing import Final

import msgspec

from plasmacloud.cluster.supervisor.halt import STORAGE_ROLES
from plasmacloud.cluster.supervisor.machine_state import MachineState

EVERYTHING: Final = STORAGE_ROLES | {"store"}
FOR_SLOW_GUESTS: Final = EVERYTHING | {"slow guests"}
"""Like `EVERYTHING`, but the time does not count against the limit of the wait. The guests have their own limits."""
PATIENCE_S: Final = 30.0
"""How long a guest needs a machine before it is shut down, and how long a wait may last without progress."""
REBOOT_PATIENCE_S: Final = 300.0
"""How long a reboot waits for the machine that rebooted before it."""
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
    replicas: frozenset[str] = frozenset()  # the machines that can serve its disk
    resync_target: str = ""  # the machine whose replica is catching up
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


class StopRule:
    """The decisions of one stop of the machine ``name``. Times are seconds on a monotonic clock."""

    def __init__(self, name: str, intent: Intent, began_s: float) -> None:
        self._name, self._intent, self._began_s = name, intent, began_s
        self._quorum_s = began_s  # when the store last answered
        self._needs_s: dict[str, float] = {}  # by UUID: since when each guest has needed this machine
        self._progress_s = began_s
        self._overdue: set[str] = set()  # the UUIDs of those whose need has outlasted the patience
        self._last = Decision(EVERYTHING)

    def decide(self, now: Situation, now_s: float) -> Decision:
        """Return the decision for the present situation. Call this again and again."""
        self._last = self._with_quorum(now, now_s) if now.has_quorum else self._without_quorum(now, now_s)
        return self._last

    def _with_quorum(self, now: Situation, now_s: float) -> Decision:
        self._quorum_s = now_s
        gone = (now.stopping - now.successors) | {self._name}
        votes = sum(works for name, works in now.voters.items() if name not in gone)
        ends_quorum = self._name in now.voters and 2 * votes <= len(now.voters)
        if self._intent is Intent.REBOOT and len(now.voters) < _FEWEST_REDUNDANT_VOTERS:
            ends_quorum = False  # No other machine's return would replace this vote.
        stranded = [it for it in now.guests if self._name in it.replicas and it.replicas <= gone]
        may_resync = now_s < self._began_s + _LONGEST_RESYNC_S
        resyncing = {it for it in stranded if may_resync and it.resync_target and it.resync_target not in gone}
        exposed = list(now.guests) if ends_quorum else [it for it in stranded if it not in resyncing]

        # A machine that stops alone is presumed to return. The guests whose only replica it has ever had wait for that.
        is_routine = len(now.stopping) == 1 and not ends_quorum and not any(it.is_replicated for it in exposed)
        returns = self._intent in (Intent.REBOOT, Intent.SERVICE_STOP) or (
            self._intent is Intent.UNKNOWN and is_routine
        )
        if self._intent is Intent.REBOOT and not ends_quorum:
            exposed = [it for it in exposed if it.is_replicated]
        waiting = self._waiting_guests(exposed, now_s)
        if returns:
            waiting = [it for it in waiting if it.uuid not in self._overdue]
        waiting += [it for it in resyncing if it.is_live or "host" not in now.roles.get(self._name, ())]

        # Stopping hosts shut their guests down anyway. A guest that is down already must not boot just to be stopped.
        has_running_host = any("host" in roles and name not in now.stopping for name, roles in now.roles.items())
        ending = [
            it for it in exposed if it.uuid in self._overdue or it.is_stopping or not (it.is_live or it.may_resume)
        ]
        shut_down = tuple(sorted(it.uuid for it in ending)) if has_running_host and not returns else ()

        is_whole = is_cluster_stop(now.roles, now.stopping)
        needed = FOR_SLOW_GUESTS if waiting else needed_roles(now.others)
        if needed == {"store"} and not (is_whole or ends_quorum):
            needed = frozenset()  # Their storage may be waiting for this machine to return.
        awaited: Collection[str] = ()
        if not any(it.is_live for it in now.guests):  # The hold prevents takeovers, which a running guest may need.
            awaited = now.roles if ends_quorum and self._overdue and shut_down else now.stopping if is_whole else ()
        return Decision(needed, tuple(sorted({it.name for it in waiting})), shut_down, frozenset(awaited))

    def _waiting_guests(self, exposed: Collection[Guest], now_s: float) -> list[Guest]:
        """Return the live guests to wait for: during the patience, and then while their shutdowns make progress.

        Each guest has its own patience, so that a voter's brief absence does not end all guests when one is overdue.
        """
        live = [it for it in exposed if it.is_live]
        needy = (it.uuid for it in exposed if it.is_live or it.uuid in self._overdue)
        self._needs_s = {uuid: self._needs_s.get(uuid, now_s) for uuid in needy}
        patience_s = REBOOT_PATIENCE_S if self._intent is Intent.REBOOT else PATIENCE_S
        self._overdue = {uuid for uuid, since_s in self._needs_s.items() if now_s >= since_s + patience_s}
        if not live or any(it.uuid not in self._overdue or it.is_stopping or it.is_migrating for it in live):
            self._progress_s = now_s
        return live if now_s < self._progress_s + PATIENCE_S else []

    def _without_quorum(self, now: Situation, now_s: float) -> Decision:
        """Outlast an election. In a longer outage, a guest runs on grants, for which it needs all its replicas."""
        is_voter = self._name in now.voters
        names = sorted(it.name for it in now.guests if it.is_live and (is_voter or self._name in it.replicas))
        if names and now_s < self._quorum_s + PATIENCE_S:
            return Decision(FOR_SLOW_GUESTS, tuple(names), self._last.shut_down)
        return Decision(needed_roles(now.others), (), self._last.shut_down)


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
