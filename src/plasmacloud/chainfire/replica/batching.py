"""Adaptive batching: the leader may wait briefly for more commands before it creates the next log entry.

An entry is expensive whatever it holds: a synced write on every member, two messages per follower, and several
wake-ups. A command within it is cheap, so fewer and larger entries cost less.

Clients that were just answered often send their next write at once, as a pool of workers does. If the leader created an
entry from the few commands that arrived in the meantime, the clients would split into two alternating groups with
entries of half the size. So the leader replies first and then waits until the answered clients have joined those
already waiting. It never waits longer than half the time of an entry, half a millisecond, or a fifth of that without a
new command.

Clients with independent arrivals gain nothing from this. The leader measures how many come back in time, and stops
waiting if it mostly waits in vain: entries are then created at once, even while others are in flight. It periodically
tries again.

This module is pure: time is an argument, in monotonic seconds.
"""

DEFAULT_LIMIT_S = 0.0005
MAX_BYTES = 128 * 1024
"""Above this size an entry's cost is dominated by its commands, so waiting does not help."""
UNTIL_ANSWERED = float("inf")
_FIRST = 0.4  # share of the limit for the first wait: one round trip to the clients
_GAP = 0.2
_SHORT = 10  # entries slower than this many limits are I/O-bound; no client should wait for two
_GRAIN_S = 1e-6  # shorter waits are below the timer resolution
_ENOUGH = 0.5  # share of the answered clients that must come back in time
_TRY_EVERY = 16
_WEIGHT = 0.25  # weight of the last wait in the moving average


class Batching:
    """The batching state of one leader in one term."""

    def __init__(self, limit_s: float) -> None:
        """Create the state. ``limit_s`` is the longest wait; 0 disables waiting."""
        self._limit_s = limit_s
        self._came_back = 1.0  # moving average of the share of answered clients that came back
        self._rounds = 0
        self._took_s = 0.0  # time from creating the last entry to answering its commands
        self._made_at = 0.0
        self._answered = 0  # clients answered last; 0: none are expected back
        self._waiting = 0  # how many waited then
        self._seen = 0  # how many have been seen waiting since
        self._until = 0.0
        self._latest = 0.0
        self._forget_at = 0.0

    @property
    def worthwhile(self) -> bool:
        """Whether clients usually come back in time, or it is time to test that again."""
        if self._took_s >= self._limit_s * _SHORT:
            return False
        return self._came_back >= _ENOUGH or self._rounds % _TRY_EVERY == 0

    def made(self, now: float) -> None:
        """Record that an entry of commands was created."""
        self._made_at = now
        self._answered = 0

    def answered(self, count: int, waiting: int, now: float) -> None:
        """Record that ``count`` clients were answered while ``waiting`` others had commands queued."""
        self._rounds += 1
        self._took_s = now - self._made_at
        self._answered, self._waiting, self._seen = count, waiting, waiting
        self._latest = now + min(self._limit_s, self._took_s / 2)
        self._forget_at = now + max(self._limit_s, self._took_s)
        self._until = min(now + self._limit_s * _FIRST, self._latest)

    def wait_s(self, waiting: int, now: float) -> float:
        """Return how much longer the queued commands should wait for others, or 0 to propose them now."""
        if not self._answered or not self.worthwhile:
            return 0.0
        if now > self._forget_at:
            self._learn(0.0)
            return 0.0
        if waiting >= self._waiting + self._answered:
            self._learn(1.0)
            return 0.0
        if waiting != self._seen:
            self._seen = waiting
            self._until = min(now + self._limit_s * _GAP, self._latest)
        if (left_s := self._until - now) >= _GRAIN_S:
            return left_s
        self._learn(max(waiting - self._waiting, 0) / self._answered)
        return 0.0

    def _learn(self, came_back: float) -> None:
        self._came_back += (came_back - self._came_back) * _WEIGHT
        self._answered = 0
