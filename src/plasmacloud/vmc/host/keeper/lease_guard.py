"""Which guests may run, judged by the host's lease.

While a host has its lease in the store, nobody starts its VMs elsewhere. So before the lease can run out there, every
guest here stands still, or its process has been killed. "Can run out" is counted from the time at which the last
answered renewal was sent: the store counts from when it received it, which is later.

The guard is a plain object. The keeper tells it which guests run, asks it what is due each time it wakes up, before
anything else, and sleeps until `LeaseGuard.wake_at` at the latest. Clocks: CLOCK_BOOTTIME, in seconds.

Each time that guests may run again, an **epoch** begins. An order to run a guest names the epoch in which it was
decided, so that nothing runs on a decision from before the interruption.
"""

import math
from collections.abc import Iterable

import msgspec

_NEVER = math.inf


class HeldLease(msgspec.Struct, frozen=True):
    """The lease as its holder knows it. ``valid_until_s``: send time of the last answered renewal, plus its TTL.

    ``follows``: the lease that it has replaced without a gap: the host's key was never missing in the store.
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
        """For a lease of this length. QEMU pauses within milliseconds; on a busy host it may take a hundred times as
        long.
        """
        return cls(pause_before_s=ttl_s / 4, kill_before_s=ttl_s / 15)


class Due(msgspec.Struct, frozen=True):
    """What has to be done now, in this order."""

    pause: tuple[str, ...] = ()
    kill: tuple[str, ...] = ()


class LeaseGuard:
    """Knows which guests run. Guests are named by their VM."""

    def __init__(self, times: GuardTimes) -> None:
        assert 0 < times.kill_before_s < times.pause_before_s
        self._times = times
        self._lease: HeldLease | None = None  # the last one under which guests could run
        self._running: dict[str, float] = {}  # when to kill it; `_NEVER`: it has not been told to pause
        self.may_run = False
        """Whether guests may run, as of the last `check`."""
        self.epoch = 0
        """Grows each time that guests may run again."""
        self.since_s = 0.0
        """When that was for the first time."""

    def inherit(self, lease: HeldLease, epoch: int, since_s: float, running: Iterable[str]) -> None:
        """Go on where another guard was, under which guests could run."""
        self._lease, self.may_run, self.epoch, self.since_s = lease, True, epoch, since_s
        self._running = dict.fromkeys(running, _NEVER)

    @property
    def running(self) -> tuple[str, ...]:
        """Guests that run, or are about to."""
        return tuple(self._running)

    def set_running(self, vm: str) -> None:
        """A guest is about to be told to run, or was found running."""
        self._running[vm] = _NEVER

    def set_stopped(self, vm: str) -> None:
        """A guest has stopped running, or its process has ended."""
        self._running.pop(vm, None)

    def check(self, now_s: float, lease: HeldLease | None) -> Due:
        """What is due, with the lease as it is now."""
        same = lease is not None and self._lease is not None and self._lease.id in (lease.id, lease.follows)
        fresh = lease is not None and now_s < lease.valid_until_s - self._times.pause_before_s
        if same or (fresh and not self.may_run):
            self._lease = lease
        if self.may_run:
            self.may_run = same and fresh
        elif fresh:
            if same:  # renewed at the last moment: it never ended, so whoever is slow to pause may live
                self._running = dict.fromkeys(self._running, _NEVER)
            self.may_run = True
            self.epoch += 1
            self.since_s = self.since_s or now_s
        pause = () if self.may_run else self._pause(now_s)
        kill = tuple(vm for vm, at_s in self._running.items() if now_s >= at_s)
        for vm in kill:
            del self._running[vm]
        return Due(pause, kill)

    def wake_at(self) -> float:
        """When to `check` again at the latest. Infinite: nothing can become due."""
        at_s = min(self._running.values(), default=_NEVER)
        if self.may_run and self._lease is not None:
            at_s = min(at_s, self._lease.valid_until_s - self._times.pause_before_s)
        return at_s

    def _pause(self, now_s: float) -> tuple[str, ...]:
        """Those that have not been told to pause. By when must they have done so?

        Before the lease ends. When it has ended already, as after the host was frozen, haste saves nothing: QEMU has
        just woken up as well, and gets the time that it always has.
        """
        told = tuple(vm for vm, at_s in self._running.items() if at_s == _NEVER)
        kill_at_s = now_s + self._times.pause_before_s - self._times.kill_before_s
        if self._lease is not None and now_s < self._lease.valid_until_s:
            kill_at_s = min(kill_at_s, self._lease.valid_until_s - self._times.kill_before_s)
        self._running.update(dict.fromkeys(told, kill_at_s))
        return told
