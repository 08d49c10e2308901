"""Tells the controller when the store was last unavailable for longer than a leader election explains."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from plasmacloud.client.leases import boottime_s
from plasmacloud.vmc.host.protocol import View

_POLL_S: Final = 1.0
_OUTAGE_POLLS: Final = 3


class StoreOutages:
    """Counts the polls without a lease. A starved host loses its lease too, but regains it at once."""

    def __init__(self, view: Callable[[], View]) -> None:
        self._view = view
        self._last_s = -math.inf

    def since_s(self) -> float:
        """Return how long ago an outage was last observed, or infinity."""
        return boottime_s() - self._last_s

    async def run(self) -> None:
        polls = 0
        while True:
            polls = polls + 1 if self._view().lease_lost else 0
            if polls >= _OUTAGE_POLLS:
                self._last_s = boottime_s()
            await asyncio.sleep(_POLL_S)
