"""How long a storm lasts, and how fast clients may write in it: every write is kept, read back and judged. Pure."""

from typing import Final

ROUND_S: Final = 4.3
"""About how long one round takes, with the calm after it, beside the time in which its writes are made."""
ROUND_WRITES: Final = 100
"""That a round waits for, before and after its faults."""
WRITES_MAX: Final = 500_000
"""Of a whole storm: what the lab can judge in a minute or two."""


def rate_for(minutes: float) -> int:
    """The highest rate, in writes per second, at which a storm of this length stays below `WRITES_MAX`."""
    return max(1, int(WRITES_MAX / (minutes * 60)))


def rounds_for(minutes: float, rate_per_s: int) -> int:
    """How many rounds take about so long."""
    return max(1, round(minutes * 60 / (ROUND_S + ROUND_WRITES / rate_per_s)))


def minutes_for(rounds: int) -> float:
    """About how long so many rounds take."""
    return rounds * ROUND_S / 60
