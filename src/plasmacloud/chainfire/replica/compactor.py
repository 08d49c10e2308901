"""Background removal of compacted records: one slice per event loop iteration, paced by the write rate.

A compaction that falls behind the writes is a leak: each pass starts with more to remove than the last, and the history
grows for as long as the load lasts. A fixed slice size would fall behind, because iterations under load are long and
hold many writes. So the slice grows with the writes: each record added since the last slice adds more budget than
removing a record takes. A pass therefore finds at most what was written since the previous pass began, whatever the
load.
"""

import asyncio
from typing import Final

from plasmacloud.base.waiting import until_tick_s
from plasmacloud.chainfire.mvcc.store import MvccStore

SLICE: Final = 6_000  # minimum budget of a slice: about half a millisecond
PACE: Final = 24  # budget per added record; removing one takes 9, or 17 if it is its key's only old one
LARGEST_SLICE: Final = 60_000  # some 4 ms: PACE for as many records as can be applied in a turn
_POLL_S: Final = 0.05
_IDLE_POLL_S: Final = 0.5


class Compactor:
    """A member's background task that removes compacted records."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._added = store.records.added_count

    async def run(self) -> None:
        """Remove compacted records as soon as no reader needs them, until cancelled."""
        while True:
            is_idle = self._store.compaction is None and self._added == self._store.records.added_count
            more = self.step()
            await asyncio.sleep(0 if more else until_tick_s(_IDLE_POLL_S) if is_idle else _POLL_S)

    def step(self) -> bool:
        """Run one slice and return whether more can be removed immediately."""
        store = self._store
        added, self._added = self._added, store.records.added_count
        if not store.may_compact:
            return False
        store.compact_step(min(LARGEST_SLICE, max(SLICE, PACE * (self._added - added))))
        return store.may_compact
