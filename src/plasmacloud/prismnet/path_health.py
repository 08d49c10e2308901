"""Decide from probes whether a path of this host has failed. No I/O.

A path is an uplink or the link that carries the tunnels. Silence alone proves nothing, because the other end may be
down or may ignore probes. It counts against this host only while another host is getting answers. Time is counted in
rounds of probes, so a stall of this process is no evidence.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

ROUND_S: Final = 0.5
_LOST_ROUNDS: Final = 2
"""A host stops vouching for a path after this many unanswered rounds, well before another host could blame itself."""


@dataclass
class PathHealth:
    """The verdict on one path. ``responder`` is the address that has recently answered, if any."""

    fails_after: int
    recovers_after: int
    failed: bool = False
    responder: str = ""
    _may_be_filtered: bool = False  # No probe has passed yet, and a firewall may be the reason.
    _unconfirmed: int = 0  # The rounds after which the verdict of an earlier run expires.
    _answers: int = 0
    _misses: int = 0
    _strikes: int = 0

    @classmethod
    def of_uplink(cls, *, failed: bool = False) -> "PathHealth":
        """Moving a gateway is quick, but may break connections. It leaves after 2.5 s, and returns after 10 s.

        ``failed`` is the verdict of an earlier run, which may have been about the carrier. It needs new evidence.
        """
        return cls(fails_after=5, recovers_after=20, failed=failed, _unconfirmed=20 * failed)

    @classmethod
    def of_tunnels(cls) -> "PathHealth":
        """Migrating VMs is expensive, so it waits longer than a replugged cable takes, and ends with the fault."""
        return cls(fails_after=24, recovers_after=1, _may_be_filtered=True)

    @property
    def is_silent(self) -> bool:
        """Whether nothing has answered for long, whoever is at fault."""
        return self._misses >= self.fails_after

    @property
    def proven_target(self) -> str:
        """The address that answered the last round, so that the next need not probe any other."""
        return "" if self._misses else self.responder

    def record(self, responder: str, *, works_elsewhere: bool, sessions: Collection[bool] = ()) -> None:
        """Record a round. ``responder`` is empty if nothing answered.

        ``sessions`` says for each BFD session on the path whether it is up. They run inside the tunnels, so they tell a
        dead link from a firewall that drops the probes. Only some hosts have any.
        """
        if responder:
            self._may_be_filtered, self._unconfirmed = False, 0
            self.responder, self._answers, self._misses, self._strikes = responder, self._answers + 1, 0, 0
            self.failed &= works_elsewhere and self._answers < self.recovers_after
            return
        is_blamed = works_elsewhere and (not any(sessions) if sessions else not self._may_be_filtered)
        self._misses, self._strikes = self._misses + 1, self._strikes + 1 if is_blamed else 0
        if self._misses >= _LOST_ROUNDS:
            self.responder, self._answers = "", 0
        if any(sessions) or (self._unconfirmed == 1 and not is_blamed):
            self.failed = False
        self._unconfirmed = 0 if is_blamed else max(0, self._unconfirmed - 1)
        self.failed |= self._strikes >= self.fails_after
