"""Logs a persistent error occasionally instead of on every retry."""

import time

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

_REPEAT_S = 30.0

log = get_logger("pool")


class ErrorThrottle:
    """Logs that the server cannot perform an ``action``: at the first failure, then periodically, and at recovery."""

    def __init__(self, action: str) -> None:
        self._action = action
        self._failing_since = 0.0
        self._logged_at = 0.0

    def failed(self, problem: PlasmaError | str) -> None:
        now = time.monotonic()
        self._failing_since = self._failing_since or now
        if not self._logged_at or now - self._logged_at >= _REPEAT_S:
            self._logged_at = now
            log.warning(f"cannot {self._action}; retrying", problem=str(problem))

    def succeeded(self) -> None:
        if self._failing_since:
            log.info(f"can {self._action} again", after_s=round(time.monotonic() - self._failing_since, 1))
        self._failing_since = self._logged_at = 0.0
