"""The timers of an election, and the ordering between them that safety depends on.

::

    keepalive  <  demote_after  <  session_timeout
    (the leader   (the leader      (the server releases
     renews)       steps down)      the lock)

The leader measures from when it *sent* the last acknowledged keepalive. The server measures from when that keepalive
completed, which is later. The leader therefore steps down before the server releases the lock, unless the clock rates
differ by more than the ratio of the two timeouts. No timer protects against a process that is paused between reading
its clock and acting; the epoch covers that case.
"""

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_duration


class Timers(msgspec.Struct, frozen=True, kw_only=True):
    """The timers of a candidate, in seconds. Inconsistent values raise `ConfigError` on construction.

    ``campaign`` is the interval for polling the lock; ``None`` waits in the server's lock queue instead. After
    ``lock_timeout`` a waiter leaves and rejoins the queue, so that a frozen waiter loses its place. ``epoch_timeout``
    limits the commit of a new epoch. ``connect_timeout`` limits one attempt to connect both sessions. The delay after a
    failed attempt starts at ``retry_first``, doubles up to ``retry_max``, and is shortened by random jitter.
    """

    campaign: float | None = None
    keepalive: float = 0.5
    demote_after: float = 1.0
    session_timeout: float = 1.5
    lock_timeout: float = 0.5
    epoch_timeout: float = 2.0
    connect_timeout: float = 2.0
    retry_first: float = 0.05
    retry_max: float = 0.25

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if value is not None and not value > 0:
                raise ConfigError(f"{_flag(name)} must be positive, not {value:g} s")
        self._in_order("keepalive", "demote_after", "a leader must renew before it steps down")
        self._in_order("demote_after", "session_timeout", "a leader must step down before its lock is released")
        self._in_order("lock_timeout", "demote_after", "a lock must still be valid when it is granted")
        if self.campaign is not None:
            self._in_order("campaign", "demote_after", "polling must keep the session alive")
        if self.retry_first > self.retry_max:
            raise ConfigError("retry_first must not be longer than retry_max")

    @property
    def polls(self) -> bool:
        """Whether the candidate polls for the lock instead of waiting in the queue."""
        return self.campaign is not None

    @property
    def clock_tolerance(self) -> float:
        """The fraction by which the server's clock may run faster than the leader's before the timers become unsafe."""
        return self.session_timeout / self.demote_after - 1.0

    def _in_order(self, shorter: str, longer: str, reason: str) -> None:
        low, high = getattr(self, shorter), getattr(self, longer)
        if not low < high:
            raise ConfigError(
                f"{_flag(shorter)} ({format_duration(low)}) must be shorter than "
                f"{_flag(longer)} ({format_duration(high)})",
                hint=f"{reason}; the defaults are keepalive 500ms, demote-after 1s, session-timeout 1500ms",
            )


def _flag(name: str) -> str:
    return name.replace("_", "-")
