"""Decides which machine feeds one live restore, and which ranges of its backup count as lost. This is pure.

A disk has one feeder at a time, until that resigns or falls silent. This only saves work: several would be safe.

An operator may replace lost ranges by zeros. A machine's failure to read a range may be the fault of its own mount, so
a range is lost only once every machine that has access to the destination has failed on it. Other machines do not call
while the claim is held, so silence proves nothing. A machine is absent only if it keeps missing its turns, that is,
leaves the free claim to a machine that has already failed.
"""

import functools
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.units import format_size
from plasmacloud.vmc.model.live_restores import RestoreProgress
from plasmacloud.vmc.storage.builtin.engine.arrivals import LOADING
from plasmacloud.vmc.storage.shared.chunks import Range, intersection
from plasmacloud.vmc.storage.shared.images.feeding import Poll
from plasmacloud.vmc.storage.shared.images.protocol import FeederNotNeeded

ABSENT_S: Final = 900.0
"""How long a machine that misses its turns is awaited. This outlasts a reboot."""
_SILENT_S: Final = 5.0
_SUCCESSION_S: Final = 30.0
_NO_FEEDER: Final = "no machine that can read the backup is sending it"
_NO_MAP: Final = "its primary replica cannot load the list of the blocks that have arrived"

_Ranges = dict[str, list[Range]]


class FeederClaim:
    """The state of the live restore ``rollback``. ``lost`` has its lost ranges by volume."""

    def __init__(self, rollback: str, now_s: float) -> None:
        self.rollback = rollback
        self.lost: _Ranges = {}
        self._progress = RestoreProgress(rollback=rollback)
        self._expires_s = now_s + failure_timeout_s(_SILENT_S)
        self._is_unfed = False
        self._failed: dict[str, _Ranges] = {}  # by machine
        self._missed: dict[str, tuple[float, float]] = {}  # by machine: its first and last missed turn since it called

    def describe(self, now_s: float) -> RestoreProgress:
        """Return the progress, and end the claim of a silent feeder."""
        if now_s > self._expires_s:
            problem, self._is_unfed = _NO_MAP if self.rollback == LOADING else _NO_FEEDER, True
            self._progress = replace(self._progress, feeder="", problem=problem)
        if lost_bytes := sum(length for ranges in self.lost.values() for _, length in ranges):
            lost = f"{format_size(lost_bytes)} of the backup are damaged or unreadable on every machine"
            causes = filter(None, (f"{lost}, see `plasma pool bad-blocks`", self._progress.problem))
            return replace(self._progress, problem="; ".join(causes))
        return self._progress

    def note(self, feeder: str, poll: Poll, now_s: float) -> None:
        """Take in a machine's report, and give it the claim unless it resigns. Raises `FeederNotNeeded`."""
        before = self._progress
        self._missed.pop(feeder, None)
        if before.feeder not in ("", feeder):
            raise FeederNotNeeded
        self._note_failures(feeder, poll, now_s)
        is_resolved = not poll.resigns and (poll.done_bytes > before.done_bytes or self._is_unfed)
        self._progress = replace(
            before,
            feeder="" if poll.resigns else feeder,
            problem=f"{feeder}: {poll.problem}" if poll.problem else "" if is_resolved else before.problem,
            done_bytes=max(before.done_bytes, poll.done_bytes),
            total_bytes=poll.total_bytes or before.total_bytes,
        )
        self._expires_s = now_s + failure_timeout_s(_SUCCESSION_S if poll.resigns else _SILENT_S)
        self._is_unfed = False

    def _note_failures(self, feeder: str, poll: Poll, now_s: float) -> None:
        self._failed[feeder] = {volume: ranges for volume, ranges in poll.lost.items() if ranges}
        if not any(self._failed.values()):
            self._missed = {}
        elif self._failed[feeder] and not (self._progress.feeder or poll.resigns):
            for name in sorted(set(poll.readers) - {feeder}):
                self._missed[name] = self._missed.get(name, (now_s, now_s))[0], now_s
        absent = {name for name, (first_s, last_s) in self._missed.items() if last_s > first_s + ABSENT_S}
        awaited = {feeder, *poll.readers} - absent
        failures = [self._failed.get(name, {}) for name in sorted(awaited)]
        self.lost = functools.reduce(_common, failures) if poll.readers else {}


def _common(first: _Ranges, second: _Ranges) -> _Ranges:
    return {name: list(intersection(ranges, second.get(name, []))) for name, ranges in first.items()}
