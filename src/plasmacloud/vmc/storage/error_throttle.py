"""A trouble that lasts, told once and not with every attempt."""

import time

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

_REPEAT_S = 30.0

log = get_logger("pool")


class Trouble:
    """``what`` cannot be done: told when that begins, now and then while it lasts, and when it is over."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._since = 0.0
        self._told = 0.0

    def goes_on(self, problem: PlasmaError | str) -> None:
        """It failed again, or for the first time."""
        now = time.monotonic()
        self._since = self._since or now
        if not self._told or now - self._told >= _REPEAT_S:
            self._told = now
            log.warning(f"cannot {self._what}; trying again", problem=str(problem))

    def is_over(self) -> None:
        """It worked."""
        if self._since:
            log.info(f"can {self._what} again", after_s=round(time.monotonic() - self._since, 1))
        self._since = self._told = 0.0
