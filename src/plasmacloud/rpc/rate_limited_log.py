"""Rate limiting for log lines that any client can trigger, so that they cannot fill the disk."""

from collections.abc import Callable
from typing import Any

from plasmacloud.base.logging import get_logger

log = get_logger("rpc")

BURST = 20
PERIOD_S = 10.0


class RateLimitedLog:
    """Logs at most `BURST` lines per `PERIOD_S`. The next line logged reports how many were suppressed."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._period_ends_s = 0.0
        self._logged = 0
        self._left_out = 0

    def info(self, event: str, **fields: Any) -> None:
        """Log an event, or count it as suppressed."""
        now_s = self._clock()
        if now_s >= self._period_ends_s:
            self._period_ends_s, self._logged = now_s + PERIOD_S, 0
        if self._logged >= BURST:
            self._left_out += 1
            return
        self._logged += 1
        if self._left_out:
            fields["lines_left_out"], self._left_out = self._left_out, 0
        log.info(event, **fields)
