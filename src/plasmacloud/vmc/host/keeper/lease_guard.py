"""Decides from the host's lease which guests may run.

While a host holds its lease, its VMs are not started elsewhere. So every guest here must be paused or killed before the
lease can expire in the store. Expiry is counted from when the last acknowledged renewal was sent; the store counts from
when it was received, which is later.

The guard does no I/O. The keeper tells it which guests run, calls `LeaseGuard.check` first on every wakeup, and sleeps
no longer than `LeaseGuard.wake_at`. Times are CLOCK_BOOTTIME seconds.

A new **epoch** begins whenever guests may run again. A request to run a guest carries the epoch in which it was
decided, so that nothing runs on a decision from before the interruption.
"""

import math
from collections.abc import Iterable

import msgspec

_NEVER = math.inf


class HeldLease(msgspec.Struct, frozen=True):
    """The lease as its holder knows it. ``valid_until_s`` is the last acknowledged renewal's send time plus the TTL.

    ``follows`` is the lease that this one replaced without the host's key ever disappearing from the store.
    """

    id: int
    valid_until_s: float
    follows: int = 0


class GuardTimes(msgspec.Struct, frozen=True, kw_only=True):
    """How long before the end of the lease the guests are paused, and those that did not answer are killed."""

    pause_before_s: float
    kill_before_s: float

    @classmethod
    def of(cls, ttl_s: float) -> "GuardTimes":
        """Return the times for a lease TTL. QEMU pauses in milliseconds, but a busy host can be 100 times slower."""
        return cls(pause_before_s=ttl_s / 4, kill_before_s=ttl_s / 15)


class FenceActions(msgspec.Struct, frozen=True):
    """The guests to pause and then those to kill, now."""

    pause: tuple[str, ...] = ()
    kill: tuple[str, ...] = ()


class LeaseGuard:
    """Tracks the running guests, by VM name, and decides when to fence them."""

    def __init__(self, times: GuardTimes) -> None:
        assert 0 < times.kill_before_s < times.pause_before_s
        self._times = times
        self._lease: HeldLease | None = None  # the last one under which guests could run
        self._running: dict[str, float] = {}  # when to kill it; `_NEVER`: it has not been told to pause
        self.may_run = False
        """Whether guests may run, as of the last `check`."""
        self.epoch = 0
        """A counter that increases each time guests may run again."""
        self.since_s = 0.0
        """When guests were first allowed to run."""

    def inherit(self, lease: HeldLease, epoch: int, since_s: float, running: Iterable[str]) -> None:
        """Continue from the state of a previous guard under which guests could run."""
        self._lease, self.may_run, self.epoch, self.since_s = lease, True, epoch, since_s
        self._running = dict.fromkeys(running, _NEVER)

    @property
    def running(self) -> tuple[str, ...]:
        """Guests that run, or are about to."""
        return tuple(self._running)

    def set_running(self, vm: str) -> None:
        """Record that a guest is running or is about to be resumed."""
        self._running[vm] = _NEVER

    def set_stopped(self, vm: str) -> None:
        """Record that a guest has paused or exited."""
        self._running.pop(vm, None)

    def check(self, now_s: float, lease: HeldLease | None) -> FenceActions:
        """Return the guests to pause or kill now, given the current lease."""
        same = lease is not None and self._lease is not None and self._lease.id in (lease.id, lease.follows)
        fresh = lease is not None and now_s < lease.valid_until_s - self._times.pause_before_s
        if same or (fresh and not self.may_run):
            self._lease = lease
        if self.may_run:
            self.may_run = same and fresh
        elif fresh:
            if same:  # renewed just in time: the lease never expired, so guests slow to pause are spared
                self._running = dict.fromkeys(self._running, _NEVER)
            self.may_run = True
            self.epoch += 1
            self.since_s = self.since_s or now_s
        pause = () if self.may_run else self._pause(now_s)
        kill = tuple(vm for vm, at_s in self._running.items() if now_s >= at_s)
        for vm in kill:
            del self._running[vm]
        return FenceActions(pause, kill)

    def wake_at(self) -> float:
        """Return the latest time for the next `check`, or infinity if nothing can become due."""
        at_s = min(self._running.values(), default=_NEVER)
        if self.may_run and self._lease is not None:
            at_s = min(at_s, self._lease.valid_until_s - self._times.pause_before_s)
        return at_s

    def _pause(self, now_s: float) -> tuple[str, ...]:
        """Return the guests not yet told to pause, and set the deadline at which they are killed.

        The deadline falls before the lease expires. If it has expired already, as after a host freeze, hurrying gains
        nothing: QEMU has only just woken up too, and gets the usual time.
        """
        told = tuple(vm for vm, at_s in self._running.items() if at_s == _NEVER)
        kill_at_s = now_s + self._times.pause_before_s - self._times.kill_before_s
        if self._lease is not None and now_s < self._lease.valid_until_s:
            kill_at_s = min(kill_at_s, self._lease.valid_until_s - self._times.kill_before_s)
        self._running.update(dict.fromkeys(told, kill_at_s))
        return told
