"""The pure state machine that decides when to start and stop a machine's roles.

Roles start in order. Each waits until the earlier ones are ready or have had `START_WAIT_S` to start, so that a local
store member without a quorum cannot block a host that uses other members. A role that exits is restarted with
increasing backoff. A role that rejects its configuration, or whose disk fails, is retried every `REFUSED_S` in case the
fault has passed; no role is ever given up. Roles stop one at a time in reverse order, and are killed if they
exceed their stop timeout. The host role goes first, so that its drain begins at once and the services run meanwhile.

Times are seconds on a monotonic clock.
"""

from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import NamedTuple

from plasmacloud.base.restart_policy import PERMANENT_EXIT_CODES, Ending, Restarts

STABLE_S = 86_400.0
START_WAIT_S = 60.0
EARLY_WAIT_S, _STARTS_EARLY = 10.0, "cluster"
"""The machine API waits less, because it tells the other machines why this one cannot start."""
REFUSED_S = 15.0
_STOPS_FIRST = "host"


class RoleState(StrEnum):
    """The life-cycle state of a role."""

    WAITING = "waiting"  # for earlier roles
    STARTING = "starting"  # running but not ready
    READY = "ready"
    ENDED = "ended"  # exited unexpectedly; will be restarted
    STOPPING = "stopping"
    STOPPED = "stopped"


class RoleProblem(StrEnum):
    """The kind of reason for which a role is not ready."""

    NONE = ""
    UNPROBED = "unprobed"  # It has just been started.
    UNREADY = "unready"
    UNRESPONSIVE = "unresponsive"
    EXITED = "exited"
    REFUSED = "refused"  # It has rejected its configuration or its disk, so a quick restart would not help.


PROBLEM_TEXTS = {RoleProblem.UNPROBED: "starting", RoleProblem.UNRESPONSIVE: "it is not responding"}
"""Release 0.7.0 has no kinds, and compares these texts."""


class Start(NamedTuple):
    """Start the role's process."""

    role: str


class Stop(NamedTuple):
    """Ask the role's process to stop."""

    role: str


class Kill(NamedTuple):
    """Kill a role that did not stop in time."""

    role: str


Step = Start | Stop | Kill


class _Role:
    def __init__(self, stops_within_s: float) -> None:
        self.stops_within_s = stops_within_s
        self.restarts = Restarts()
        self.count = 0  # number of restarts after unexpected exits
        self.crashed = False
        self.running = False
        self.ready = False
        self.unresponsive = False
        self.passed = False  # later roles need not wait for this one
        self.problem, self.problem_kind = "", RoleProblem.NONE
        self.began_at = 0.0
        self.first_at: float | None = None
        self.start_at = float("-inf")
        self.asked_at: float | None = None
        self.killed = False


class Supervision:
    """The start and stop state machine. ``stops_within_s`` gives each role's stop timeout, in start order."""

    def __init__(self, stops_within_s: Mapping[str, float]) -> None:
        self._roles = {name: _Role(seconds) for name, seconds in stops_within_s.items()}
        self._stopping = False
        self.halted: Collection[str] = ()
        """Roles to stop and keep stopped, while the others continue."""
        self.needed: Collection[str] = ()
        """Roles that other machines still need. A stop does not proceed past them."""

    @property
    def stopping(self) -> bool:
        """Whether a stop has been requested."""
        return self._stopping

    @property
    def done(self) -> bool:
        """Whether a stop has been requested and all roles have exited."""
        return self._stopping and not any(role.running for role in self._roles.values())

    @property
    def ready(self) -> bool:
        return all(role.ready for role in self._roles.values())

    def runs(self, name: str) -> bool:
        """Return whether the role has a running process."""
        return self._roles[name].running

    def state(self, name: str) -> RoleState:
        role = self._roles[name]
        if role.running:
            if role.asked_at is not None:
                return RoleState.STOPPING
            return RoleState.READY if role.ready and not role.unresponsive else RoleState.STARTING
        if self._stopping or name in self.halted:
            return RoleState.STOPPED
        return RoleState.WAITING if role.first_at is None else RoleState.ENDED

    def problem(self, name: str) -> str:
        """Return why a role is not ready, or an empty string if it is."""
        return PROBLEM_TEXTS.get(self.problem_kind(name), self._roles[name].problem)

    def problem_kind(self, name: str) -> RoleProblem:
        return RoleProblem.UNRESPONSIVE if self._roles[name].unresponsive else self._roles[name].problem_kind

    def restarts(self, name: str) -> int:
        """Return how often a role was restarted after exiting unexpectedly."""
        return self._roles[name].count

    def is_stable(self, name: str, now: float) -> bool:
        """Return whether a role's current process has run for `STABLE_S`."""
        return self._roles[name].running and now - self._roles[name].began_at >= STABLE_S

    # -- events -------------------------------------------------------------------------------------------------------

    def started(self, name: str, now: float) -> None:
        """Record that the role's process was started, or adopted from an earlier supervisor."""
        role = self._roles[name]
        assert not role.running, f"{name} is already running"
        role.count += role.crashed
        role.running, role.ready, role.problem_kind = True, False, RoleProblem.UNPROBED
        role.began_at = now
        role.first_at = now if role.first_at is None else role.first_at

    def tested(self, name: str, problem: str) -> None:
        """Record the result of a readiness probe. An empty ``problem`` means ready."""
        role = self._roles[name]
        if role.running:
            role.ready, role.problem = not problem, problem
            role.problem_kind = RoleProblem.UNREADY if problem else RoleProblem.NONE
            role.passed = role.passed or role.ready

    def probed(self, name: str, *, unresponsive: bool) -> None:
        """Record the result of the liveness probes, which overrides readiness."""
        self._roles[name].unresponsive = unresponsive and self._roles[name].running

    def ended(self, name: str, code: int | None, words: str, now: float, *, expected: bool = False) -> float:
        """Record that the role's process exited, and return the restart delay. ``code`` is None if unknown."""
        role = self._roles[name]
        role.running, role.ready, role.problem = False, False, words
        role.crashed, role.unresponsive = not expected, False
        ending, wait_s = role.restarts.ended(-1 if code is None else code, now - role.began_at)
        role.problem_kind = RoleProblem.REFUSED if code in PERMANENT_EXIT_CODES else RoleProblem.EXITED
        if ending is Ending.GIVE_UP:
            role.passed, wait_s = True, REFUSED_S
        role.start_at = now + wait_s
        return wait_s

    def extend_stop(self, name: str, now: float) -> None:
        """Restart the stop timeout of a role that has shown that it needs more time."""
        if self._roles[name].asked_at is not None:
            self._roles[name].asked_at = now

    def stop(self) -> None:
        self._stopping = True

    # -- decisions ----------------------------------------------------------------------------------------------------

    def next_step(self, now: float) -> Step | None:
        """Return the next step that is due. The caller executes it, reports the result and asks again."""
        return self._next_stop(now) or (None if self._stopping else self._next_start(now))

    def _next_start(self, now: float) -> Start | None:
        for name, role in self._roles.items():
            if name in self.halted:
                continue
            if not role.running and now >= role.start_at:
                return Start(name)
            if not (role.passed or (role.first_at is not None and now >= role.first_at + START_WAIT_S)):
                early, since = self._roles.get(_STARTS_EARLY), now if role.first_at is None else role.first_at
                is_due = early is not None and not early.running and now >= max(early.start_at, since + EARLY_WAIT_S)
                return Start(_STARTS_EARLY) if is_due else None
        return None

    def _next_stop(self, now: float) -> Stop | Kill | None:
        for name, role in sorted(self._roles.items(), key=lambda each: each[0] == _STOPS_FIRST)[::-1]:
            if not role.running or not (self._stopping or name in self.halted):
                continue
            if role.asked_at is None:
                if name in self.needed:
                    return None
                role.asked_at = now
                return Stop(name)
            if now >= role.asked_at + role.stops_within_s and not role.killed:
                role.killed = True
                return Kill(name)
            return None
        return None
