"""The restart policy for servers that exit unexpectedly. The caller owns the clock and the process."""

import signal
from enum import Enum

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.waiting import backoff_s

BACKOFF_FIRST_S = 0.5
BACKOFF_MAX_S = 15.0
STEADY_S = 30.0
PERMANENT_EXIT_CODES = (ExitCode.CONFIG, ExitCode.STORAGE, ExitCode.USAGE)


class Ending(Enum):
    """The action to take for a node that exited unexpectedly."""

    RESTART = "restart"
    GIVE_UP = "give up"


class Restarts:
    """Restart backoff for one node: the delay doubles each time the node exits soon after starting."""

    def __init__(self) -> None:
        self._soon = 0

    def ended(self, code: int, ran_s: float) -> tuple[Ending, float]:
        """Return the action to take and its delay in seconds. Usage, config and storage errors are not retried."""
        if code in PERMANENT_EXIT_CODES:
            return Ending.GIVE_UP, 0.0
        self._soon = 0 if ran_s >= STEADY_S else self._soon + 1
        return Ending.RESTART, backoff_s(self._soon - 1, BACKOFF_FIRST_S, BACKOFF_MAX_S)


def describe_ending(code: int) -> str:
    """Describe an exit status: ``exited with status 1``, ``was ended by SIGKILL``."""
    if code >= 0:
        return f"exited with status {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"
