"""When to start and to stop the roles of a machine: decisions only, told what happened and the time.

Roles start in order. Each waits until the ones before it are ready, or have had `PATIENCE_S`: a store without its
majority must not keep a host from starting whose store is elsewhere. One that ends by itself starts again, later each
time; one that refuses its configuration, or whose disk fails, is tried again every `REFUSED_S`, because somebody may
have put it right. It is never given up. Roles stop in reverse order, one after the other; one that takes longer than it
may is killed.

Times are seconds of a clock that never goes back.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from plasmacloud.base.restart_policy import Ending, Restarts

PATIENCE_S = 60.0
REFUSED_S = 60.0


class RoleState(StrEnum):
    """What a role does."""

    WAITING = "waiting"  # for those before it
    STARTING = "starting"  # it runs, and is not ready
    READY = "ready"
    ENDED = "ended"  # by itself; it will be started again
    STOPPING = "stopping"
    STOPPED = "stopped"


class Start(NamedTuple):
    """Start the role's process."""

    role: str


class Stop(NamedTuple):
    """Ask it to end."""

    role: str


class Kill(NamedTuple):
    """It did not end in time."""

    role: str


Step = Start | Stop | Kill


class _Role:
    def __init__(self, stops_within_s: float) -> None:
        self.stops_within_s = stops_within_s
        self.restarts = Restarts()
        self.count = 0  # how often it was started again
        self.running = False
        self.ready = False
        self.passed = False  # those behind it need not wait
        self.problem = ""
        self.began_at = 0.0
        self.first_at: float | None = None
        self.start_at = float("-inf")
        self.asked_at: float | None = None
        self.killed = False


class Supervision:
    """``stops_within_s``: for each role, in the order in which they start, how long it may take to end."""

    def __init__(self, stops_within_s: Mapping[str, float]) -> None:
        self._roles = {name: _Role(seconds) for name, seconds in stops_within_s.items()}
        self._stopping = False

    @property
    def stopping(self) -> bool:
        """Whether it was told to stop."""
        return self._stopping

    @property
    def done(self) -> bool:
        """Whether it was told to stop, and nothing runs any more."""
        return self._stopping and not any(role.running for role in self._roles.values())

    @property
    def ready(self) -> bool:
        """Whether every role is."""
        return all(role.ready for role in self._roles.values())

    def runs(self, name: str) -> bool:
        """Whether it has a process."""
        return self._roles[name].running

    def state(self, name: str) -> RoleState:
        """Of one role."""
        role = self._roles[name]
        if role.running:
            if role.asked_at is not None:
                return RoleState.STOPPING
            return RoleState.READY if role.ready else RoleState.STARTING
        if self._stopping:
            return RoleState.STOPPED
        return RoleState.WAITING if role.first_at is None else RoleState.ENDED

    def problem(self, name: str) -> str:
        """Why a role is not ready, in words; nothing when it is."""
        return self._roles[name].problem

    def restarts(self, name: str) -> int:
        """How often a role was started again, after it had ended by itself."""
        return self._roles[name].count

    # -- what happened ------------------------------------------------------------------------------------------------

    def started(self, name: str, now: float) -> None:
        """Its process runs; or still does, from before this one did."""
        role = self._roles[name]
        assert not role.running, f"{name} runs already"
        role.count += role.first_at is not None
        role.running, role.ready, role.problem = True, False, "starting"
        role.began_at = now
        role.first_at = now if role.first_at is None else role.first_at

    def tested(self, name: str, problem: str) -> None:
        """What the test whether it is ready has said: nothing, or what is missing."""
        role = self._roles[name]
        if role.running:
            role.ready, role.problem = not problem, problem
            role.passed = role.passed or role.ready

    def ended(self, name: str, code: int | None, words: str, now: float) -> float:
        """Its process has; returns after how many seconds it starts again. ``code`` None: it is not known."""
        role = self._roles[name]
        role.running, role.ready, role.problem = False, False, words
        ending, wait_s = role.restarts.ended(-1 if code is None else code, now - role.began_at)
        if ending is Ending.GIVE_UP:
            role.passed, wait_s = True, REFUSED_S
        role.start_at = now + wait_s
        return wait_s

    def stop(self) -> None:
        """From now on everything is to end."""
        self._stopping = True

    # -- what to do ---------------------------------------------------------------------------------------------------

    def next_step(self, now: float) -> Step | None:
        """The next thing to do now. To be carried out, told, and asked again."""
        return self._next_stop(now) if self._stopping else self._next_start(now)

    def _next_start(self, now: float) -> Start | None:
        for name, role in self._roles.items():
            if not role.running and now >= role.start_at:
                return Start(name)
            if not (role.passed or (role.first_at is not None and now >= role.first_at + PATIENCE_S)):
                return None
        return None

    def _next_stop(self, now: float) -> Stop | Kill | None:
        for name, role in reversed(self._roles.items()):
            if not role.running:
                continue
            if role.asked_at is None:
                role.asked_at = now
                return Stop(name)
            if now >= role.asked_at + role.stops_within_s and not role.killed:
                role.killed = True
                return Kill(name)
            return None
        return None
