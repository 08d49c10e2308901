"""Server-side timeouts for clients that are silent, half closed, idle or deliberately slow.

Connections have no timers of their own. The server samples each one about once a second and compares the sample with
earlier ones. The code is pure: the time is passed in, as monotonic seconds.
"""

from enum import Enum
from typing import NamedTuple

from plasmacloud.rpc.limits import Limits


class Progress(NamedTuple):
    """One sample of a connection's state. Its counters never decrease."""

    heard_s: float
    """When the last byte arrived."""
    consumed_bytes: int
    """Bytes received that belong to complete frames."""
    partial: bool
    """Whether a frame has been partly received."""
    block: int
    """The sequence number of a partly received header block, or 0."""
    requests: int
    streams: int
    sent_bytes: int
    """Bytes that the operating system has taken."""
    unsent_bytes: int
    """Bytes waiting for the peer: in the transport, plus those in stream queues beyond the allowance."""
    settled: bool
    """Whether our SETTINGS have been acknowledged."""


class Overdue(Enum):
    """The timeout that a connection has exceeded."""

    SETTINGS = "SETTINGS were not acknowledged"
    FRAME = "timed out waiting for the rest of a frame"
    BLOCK = "timed out waiting for the rest of a header block"
    READER = "the peer does not read"
    SILENCE = "the peer has been silent"
    """A keepalive PING is due."""
    PING = "a keepalive ping was not answered"
    IDLE = "no call for a long time"


class Timeouts:
    """Tracks the samples of one connection to detect timeouts."""

    __slots__ = ("_asked_s", "_block", "_consumed", "_idle", "_limits", "_sent", "_since_s")

    def __init__(self, limits: Limits, now_s: float) -> None:
        self._limits = limits
        self._since_s = now_s
        self._consumed = (-1, now_s)
        self._block = (0, now_s)
        self._sent = (-1, now_s)
        self._idle = (-1, now_s)
        self._asked_s: float | None = None

    def look(self, seen: Progress, now_s: float) -> Overdue | None:
        """Record a sample and return the most serious timeout that has expired, if any."""
        limits = self._limits
        if not seen.settled and now_s - self._since_s >= limits.settings_timeout_s:
            return Overdue.SETTINGS
        self._consumed = _last_change(self._consumed, seen.consumed_bytes if seen.partial else -1, now_s)
        if seen.partial and now_s - self._consumed[1] >= limits.frame_timeout_s:
            return Overdue.FRAME
        self._block = _last_change(self._block, seen.block, now_s)
        if seen.block and now_s - self._block[1] >= limits.frame_timeout_s:
            return Overdue.BLOCK
        self._sent = _last_change(self._sent, seen.sent_bytes if seen.unsent_bytes else -1, now_s)
        if seen.unsent_bytes and now_s - self._sent[1] >= limits.stall_timeout_s:
            return Overdue.READER
        self._idle = _last_change(self._idle, -1 if seen.streams else seen.requests, now_s)
        if not seen.streams and now_s - self._idle[1] >= limits.idle_timeout_s:
            return Overdue.IDLE
        return self._silence(seen, now_s)

    def _silence(self, seen: Progress, now_s: float) -> Overdue | None:
        # The loop's clock is coarse, so the answer may bear the same time as the PING.
        if self._asked_s is not None and seen.heard_s >= self._asked_s:
            self._asked_s = None
        if self._asked_s is not None:
            return Overdue.PING if now_s - self._asked_s >= self._limits.keepalive_timeout_s else None
        if now_s - seen.heard_s < self._limits.keepalive_interval_s:
            return None
        self._asked_s = now_s
        return Overdue.SILENCE


def _last_change(known: tuple[int, float], value: int, now_s: float) -> tuple[int, float]:
    """Return ``value`` and the time since which it has been unchanged."""
    return known if known[0] == value else (value, now_s)
