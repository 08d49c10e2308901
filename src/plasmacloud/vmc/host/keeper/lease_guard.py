"""Decides from the host's lease, and from the grants of storage servers, which guests may run.

While a host holds its lease, its VMs are not started elsewhere. So every guest here must be paused before the lease can
expire in the store, unless it has a grant (`plasmacloud.vmc.model.grants`). Expiry is counted from when the last
acknowledged renewal was sent; the store counts from when it was received, which is later. If QEMU does not confirm the
pause in time, its process is frozen.

The guard does no I/O. The keeper tells it which guests run, calls `LeaseGuard.check` first on every wakeup, and sleeps
no longer than `LeaseGuard.wake_at`. Times are CLOCK_BOOTTIME seconds.

A new **epoch** begins whenever the host has a valid lease again. A request to run a guest carries the epoch in which it
was decided, so that nothing runs on a decision from before the interruption. For the same reason, a guest that ran on
grants keeps depending on them until it is confirmed in the new epoch: its VM may have been reassigned meanwhile.
"""

import math
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from plasmacloud.vmc.model.grants import GRANT_S

_NEVER = math.inf
_NO_GRANTS: Final[Mapping[str, float]] = MappingProxyType({})


class HeldLease(msgspec.Struct, frozen=True):
    """The lease as its holder knows it. ``valid_until_s`` is the last acknowledged renewal's send time plus the TTL.

    ``follows`` is the lease that this one replaced without the host's key ever disappearing from the store.
    """

    id: int
    valid_until_s: float
    follows: int = 0
    ttl_s: int = 0


class GuardTimes(msgspec.Struct, frozen=True, kw_only=True):
    """How long before the end of a lease or grant the guests are paused, and those that did not answer are frozen."""

    pause_before_s: float
    freeze_before_s: float

    @classmethod
    def of(cls, ttl_s: float) -> "GuardTimes":
        """Return the times for a TTL. QEMU pauses in milliseconds, but a busy host can be 100 times slower."""
        return cls(pause_before_s=ttl_s / 4, freeze_before_s=ttl_s / 15)


GRANT_TIMES: Final = GuardTimes.of(GRANT_S)


class FenceActions(msgspec.Struct, frozen=True):
    """The guests to pause and then those to freeze, now."""

    pause: tuple[str, ...] = ()
    freeze: tuple[str, ...] = ()


class LeaseGuard:
    """Tracks the running guests, by VM name, and decides when to stop them. ``times`` apply to leases without a TTL."""

    def __init__(self, times: GuardTimes) -> None:
        assert 0 < times.freeze_before_s < times.pause_before_s
        self._times = times
        self._lease: HeldLease | None = None  # the last one under which guests could run
        self._running: dict[str, float] = {}  # when to freeze it; `_NEVER`: it has not been told to pause
        self._granted: dict[str, float] = {}  # the guests that the lease does not cover, and when their grants expire
        self._covered: set[str] = set()  # the guests that the lease covered when it was last valid
        self.may_run = False
        """Whether the lease is valid, as of the last `check`."""
        self.epoch = 0
        """A counter that increases each time the lease becomes valid."""
        self.since_s = 0.0
        """When guests were first allowed to run."""
        self.regained_s = 0.0
        """When the host last acquired a new lease after losing one, or 0."""

    def inherit(self, lease: HeldLease, epoch: int, since_s: float, running: Iterable[str]) -> None:
        """Continue from the state of a previous guard under which guests could run."""
        self._use(lease)
        self.may_run, self.epoch, self.since_s = True, epoch, since_s
        self._running = dict.fromkeys(running, _NEVER)

    @property
    def running(self) -> tuple[str, ...]:
        """Guests that run, or are about to."""
        return tuple(self._running)

    @property
    def on_grants(self) -> tuple[str, ...]:
        """Running guests that depend on grants."""
        return tuple(self._granted)

    def set_running(self, vm: str) -> None:
        """Record that a guest is running or is about to be resumed."""
        self._running[vm] = _NEVER
        if not self.may_run:
            self._granted.setdefault(vm, 0.0)

    def set_stopped(self, vm: str) -> None:
        """Record that a guest has paused or exited."""
        self._running.pop(vm, None)
        self._granted.pop(vm, None)

    def confirm(self, vm: str) -> None:
        """Record that a guest belongs to this host in the current epoch, so that the lease covers it again."""
        assert self.may_run
        self._granted.pop(vm, None)

    def wants_grants(self, now_s: float) -> bool:
        """Return whether to ask for grants. Asking begins as soon as a renewal of the lease is overdue."""
        if self._lease is None:
            return False
        overdue = now_s >= self._lease.valid_until_s - 3 * self._times.pause_before_s
        return overdue or not self.may_run or bool(self._granted)

    def check(self, now_s: float, lease: HeldLease | None, grants: Mapping[str, float] = _NO_GRANTS) -> FenceActions:
        """Return the guests to pause or freeze now, given the current lease and the expiry of each guest's grants."""
        self._follow(now_s, lease)
        pause = []
        for vm, freeze_at_s in self._running.items():
            if freeze_at_s != _NEVER or (self.may_run and vm not in self._granted):
                continue
            until_s = self._granted[vm] = grants.get(vm, 0.0)
            if not has_time(until_s, now_s):
                pause.append(vm)
                self._running[vm] = self._freeze_at(now_s, until_s)
        freeze = tuple(vm for vm, at_s in self._running.items() if now_s >= at_s)
        for vm in freeze:
            self.set_stopped(vm)
        return FenceActions(tuple(pause), freeze)

    def wake_at(self) -> float:
        """Return the latest time for the next `check`, or infinity if nothing can become due."""
        times = [_NEVER, *self._running.values()]
        times += [
            at_s - GRANT_TIMES.pause_before_s for vm, at_s in self._granted.items() if self._running[vm] == _NEVER
        ]
        if self.may_run and self._lease is not None:
            times.append(self._lease.valid_until_s - self._times.pause_before_s)
        return min(times)

    def _use(self, lease: HeldLease) -> None:
        self._lease, self._times = lease, self._times_of(lease)

    def _times_of(self, lease: HeldLease) -> GuardTimes:
        return GuardTimes.of(lease.ttl_s) if lease.ttl_s else self._times

    def _follow(self, now_s: float, lease: HeldLease | None) -> None:
        same = lease is not None and self._lease is not None and self._lease.id in (lease.id, lease.follows)
        fresh = lease is not None and now_s < lease.valid_until_s - self._times_of(lease).pause_before_s
        if lease is not None and (same or (fresh and not self.may_run)):
            self._use(lease)
        if self.may_run:
            self.may_run = same and fresh
            self._covered = set(self._running) - set(self._granted)
        elif fresh:
            if same:  # Renewed just in time: the lease never expired, so guests that are slow to pause are spared.
                for vm in self._covered & set(self._running):
                    self._running[vm] = _NEVER
                    self._granted.pop(vm, None)
            elif self.epoch:
                self.regained_s = now_s
            self.may_run = True
            self.epoch += 1
            self.since_s = self.since_s or now_s

    def _freeze_at(self, now_s: float, granted_until_s: float) -> float:
        """Return when to freeze a guest that is told to pause now: before both its lease and its grants expire.

        If they have expired already, as after a host freeze, hurrying gains nothing: QEMU has only just woken up too,
        and gets the usual time.
        """
        ends = [(granted_until_s, GRANT_TIMES)]
        if self._lease is not None and not self.may_run:
            ends.append((self._lease.valid_until_s, self._times))
        usual_s = now_s + self._times.pause_before_s - self._times.freeze_before_s
        return min(usual_s, max((at_s - times.freeze_before_s for at_s, times in ends if now_s < at_s), default=_NEVER))


def has_time(granted_until_s: float, now_s: float) -> bool:
    """Return whether grants last long enough for a guest to run."""
    return now_s < granted_until_s - GRANT_TIMES.pause_before_s
