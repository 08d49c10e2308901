"""Repeats a blocking check in a thread, and filters out results that do not last."""

import threading
from collections.abc import Callable
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.control.conditions import Condition

EVERY_S: Final = 2.0
HUNG_AFTER_POLLS: Final = 8

log = get_logger("agent")


class PeriodicCheck:
    """A condition counts once two consecutive runs have found it. ``if_hung`` stands for a run that does not return."""

    def __init__(self, check: Callable[[], list[Condition]], if_hung: Condition | None = None) -> None:
        self._check = check
        self._if_hung = if_hung
        self._previous: set[tuple[str, str]] = set()
        self._confirmed: list[Condition] = []
        self._running = False
        self._polls = 0  # since the current run began
        self._error = ""

    def repeat(self, stop: threading.Event) -> None:
        while not stop.wait(EVERY_S):
            self.run_once()

    def run_once(self) -> None:
        self._polls, self._running = 0, True
        try:
            conditions = self._check()
        except Exception as error:  # A check that cannot run is no evidence against the host.
            if repr(error) != self._error:
                log.warning("a health check cannot run", exc_info=True)
            conditions, self._error = [], repr(error)
        self._confirmed = [each for each in conditions if (each.kind, each.subject) in self._previous]
        self._previous, self._running = {(each.kind, each.subject) for each in conditions}, False

    def poll(self) -> list[Condition]:
        """Return the conditions. Call it once a second: it counts calls, so time without the CPU is not a hang."""
        self._polls += 1
        if self._if_hung is not None and self._running and self._polls >= failure_timeout_s(HUNG_AFTER_POLLS):
            return [self._if_hung]
        return self._confirmed
