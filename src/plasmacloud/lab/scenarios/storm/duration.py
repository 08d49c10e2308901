"""The duration of a storm and its maximum write rate, which is limited because every write is stored and checked."""

from typing import Final

ROUND_S: Final = 4.3
"""The approximate duration of one round and its recovery, excluding the time spent waiting for writes."""
ROUND_WRITES: Final = 100
"""The number of writes that a round waits for, before and after its faults."""
WRITES_MAX: Final = 500_000
"""The most writes in one storm: as many as the lab can evaluate in a minute or two."""


def rate_for(minutes: float) -> int:
    """Return the highest write rate per second at which a storm of this length stays below `WRITES_MAX`."""
    return max(1, int(WRITES_MAX / (minutes * 60)))


def rounds_for(minutes: float, rate_per_s: int) -> int:
    """Return the number of rounds that take approximately ``minutes``."""
    return max(1, round(minutes * 60 / (ROUND_S + ROUND_WRITES / rate_per_s)))


def minutes_for(rounds: int) -> float:
    """Return the approximate duration of ``rounds`` rounds, in minutes."""
    return rounds * ROUND_S / 60
