"""The public types of an election: epochs, roles and the candidate interface.

An epoch is the fencing token of one term of leadership. Every guarded write carries it and is rejected once a newer
epoch exists. The epoch's *number* increases by one with each term. Its *timeline* is PostgreSQL's: a standby that is
promoted before it has received the newest number issues that number again, but on a later timeline.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple, Protocol, Self

import msgspec

from plasmacloud.base.errors import ConfigError


class Epoch(NamedTuple):
    """A fencing token, ordered by timeline and then by number. Its text form is ``TIMELINE.NUMBER``, e.g. ``1.7``."""

    timeline: int
    number: int

    def __str__(self) -> str:
        return f"{self.timeline}.{self.number}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an epoch from ``TIMELINE.NUMBER``. Any other text raises `ConfigError`."""
        timeline, dot, number = text.partition(".")
        if not dot or not _is_digits(timeline) or not _is_digits(number):
            raise ConfigError(f"{text!r} is not an epoch", hint="an epoch is written TIMELINE.NUMBER, such as 1.7")
        return cls(int(timeline), int(number))


class Role(Enum):
    """The role of a node in its election."""

    FOLLOWER = "follower"  # waiting for the lock
    CANDIDATE = "candidate"  # holds the lock, and its epoch is not committed yet
    LEADER = "leader"  # holds the lock and the newest epoch
    STOPPED = "stopped"  # not participating


class Leadership(msgspec.Struct, frozen=True, kw_only=True):
    """One node's view of its election.

    ``leader_id`` is the leader known to this node, or empty if there is none or it is unknown. ``epoch`` is that
    leader's epoch. ``since`` is the wall-clock time in seconds at which this node took its current role; it is
    informational only. ``valid_until`` is the monotonic time until which this node may act as leader without hearing
    from the backend, or 0 if it is not the leader.
    """

    node_id: str
    role: Role
    leader_id: str = ""
    epoch: Epoch | None = None
    since: float = 0.0
    valid_until: float = 0.0

    @property
    def leads(self) -> bool:
        return self.role is Role.LEADER


OnChange = Callable[[Leadership], None]
"""Callback for changes of role, leader or epoch. It runs on the event loop, before the change is acted on."""

OnKeepalive = Callable[[float], None]
"""Callback that receives the latency in seconds of each acknowledged keepalive.

It runs on the event loop and must not raise.
"""


class Candidate(Protocol):
    """A node that contends for leadership in one election."""

    @property
    def leadership(self) -> Leadership:
        """The node's current view.

        A leader whose deadline has passed is reported as follower, even before a timer fires.
        """
        ...

    async def run(self) -> None:
        """Contend for leadership until `stop` is called. Raises `ElectionRefused` if the backend is misconfigured."""
        ...

    async def stop(self) -> None:
        """Resign if this node is the leader, and make `run` return.

        This method is idempotent and returns within seconds even if the backend hangs.
        """
        ...

    async def resign(self, hold_off_s: float) -> bool:
        """Give up leadership and do not contend for ``hold_off_s`` seconds.

        Returns False and changes nothing if the node had no leadership to give up.
        """
        ...


def _is_digits(text: str) -> bool:
    return text.isascii() and text.isdigit()
