"""Logs a persistent error occasionally instead of on every retry."""

import time

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

_REPEAT_S = 30.0

log = get_logger("pool")


class ErrorThrottle:
    """Logs that the server cannot do ``what``: at the first failure, then periodically, and at recovery."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._since = 0.0
        self._told = 0.0

    def failed(self, problem: PlasmaError | str) -> None:
        now = time.monotonic()
        self._since = self._since or now
        if not self._told or now - self._told >= _REPEAT_S:
            self._told = now
            log.warning(f"cannot {self._what}; retrying", problem=str(problem))

    def succeeded(self) -> None:
        if self._since:
            log.info(f"can {self._what} again", after_s=round(time.monotonic() - self._since, 1))
        self._since = self._told = 0.0
