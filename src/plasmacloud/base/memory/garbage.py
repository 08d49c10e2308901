"""Garbage collection by time, for servers.

Python collects after a number of allocations, whatever their size. A closed TLS connection can leave a reference cycle
of a few objects with a buffer of 256 KiB, so a quiet server would hold hundreds of megabytes before it collects.
"""

import asyncio
import gc
from typing import Final

_EVERY_S: Final = 10.0


def collect_regularly(loop: asyncio.AbstractEventLoop) -> None:
    """Collect the young objects every few seconds, and an older generation when its threshold is exceeded."""

    def collect() -> None:
        counts, thresholds = gc.get_count(), gc.get_threshold()
        gc.collect(next((generation for generation in (2, 1) if counts[generation] > thresholds[generation] > 0), 0))
        loop.call_later(_EVERY_S, collect)

    loop.call_later(_EVERY_S, collect)
