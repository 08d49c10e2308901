"""The bandwidth limit of one direction of a switch port. No I/O."""

import math

from plasmacloud.common.network_model.nics import burst_bytes


class TokenBucket:
    """Admits ``limit_mbit`` on average, after a first burst. The frame that empties the bucket may overdraw it."""

    def __init__(self, limit_mbit: int) -> None:
        self._s_per_byte = 8e-6 / limit_mbit
        self._burst_s = burst_bytes(limit_mbit) * self._s_per_byte
        self._empty_until_s = -math.inf

    def delay_s(self, now_s: float) -> float:
        """Return how long the next frame has to wait."""
        return max(0.0, self._empty_until_s - now_s)

    def take(self, size_bytes: int, now_s: float) -> None:
        self._empty_until_s = max(self._empty_until_s, now_s - self._burst_s) + size_bytes * self._s_per_byte
