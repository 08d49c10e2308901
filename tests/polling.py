"""The pace at which tests poll for a condition, so that polling does not starve the servers that they wait for."""

import time
from collections.abc import Iterator

_LONGEST_PAUSE_S = 0.5


def pause_after(check_s: float, waited_s: float, shortest_s: float) -> float:
    """Return the pause before the next check. It grows with the cost of a check, once the wait has lasted a while."""
    return max(shortest_s, min(4 * check_s, waited_s / 4, _LONGEST_PAUSE_S))


def attempts(timeout_s: float, shortest_s: float) -> Iterator[None]:
    """Yield for each check, with pauses in between. The last check starts after the timeout has passed."""
    start_s = time.monotonic()
    while True:
        before_s = time.monotonic()
        yield
        if before_s - start_s > timeout_s:
            return
        now_s = time.monotonic()
        time.sleep(pause_after(now_s - before_s, now_s - start_s, shortest_s))
