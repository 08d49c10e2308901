"""Measures the longest time for which any guest had no write acknowledged."""

from collections.abc import Mapping


class StallMeter:
    """Counts from ``began_s``. A stall that has not ended counts with its length so far."""

    def __init__(self, began_s: float) -> None:
        self.longest_s = 0.0
        self._began_s = began_s
        self._written_s: dict[str, float] = {}

    def observe(self, written_s: Mapping[str, float], now_s: float) -> None:
        """Take in the time of each guest's latest write."""
        for vm, latest_s in written_s.items():
            previous_s = self._written_s.get(vm, self._began_s)
            self._written_s[vm] = max(previous_s, latest_s)
            self.longest_s = max(self.longest_s, latest_s - previous_s, now_s - self._written_s[vm])
