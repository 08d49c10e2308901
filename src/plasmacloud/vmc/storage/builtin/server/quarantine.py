"""Delays the deletion of a replica that was already surplus when its server started. The store may have been restored.

The time served is saved, so that restarts do not prolong the quarantine for ever. It counts only for the same store and
the same epoch of the replica. The file needs no sync, because its loss merely begins the quarantine again.
"""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.vmc.storage.builtin.files.directory import read_json
from plasmacloud.vmc.storage.shared.workers import in_thread

QUARANTINE_S: Final = 24 * 3600.0
_SAVE_EVERY_S: Final = 600.0
_Terms = dict[str, tuple[int, int, float]]
"""Each disk's store ID, replica epoch, and start (in memory) or time served (in the file)."""


class Quarantine:
    """The quarantines of one server's replicas. Times are monotonic."""

    def __init__(self, file: Path, now_s: float) -> None:
        self._file = file
        self._exempt: set[str] = set()
        self._saved = read_json(file, _Terms) or {}
        self._earlier = _rebased(self._saved, now_s)
        self._terms: _Terms = {}

    def exempt(self, disk: str) -> None:
        """Exempt a current replica from quarantine. If it becomes surplus later, this server has seen why."""
        self._exempt.add(disk)
        self._terms.pop(disk, None)

    def forget(self, disk: str) -> None:
        self._exempt.discard(disk)
        self._terms.pop(disk, None)

    def has_ended(self, disk: str, store_id: int, epoch: int, now_s: float) -> bool:
        """Return whether a surplus replica may be deleted. The first call begins its quarantine."""
        if disk in self._exempt:
            return True
        term = self._terms.get(disk) or self._earlier.pop(disk, None)
        self._terms[disk] = term if term and term[:2] == (store_id, epoch) else (store_id, epoch, now_s)
        return now_s >= self._terms[disk][2] + QUARANTINE_S

    async def save(self, now_s: float) -> None:
        if (served := _rebased(self._terms, now_s)) != self._saved:
            with contextlib.suppress(OSError):
                await in_thread(self._file.write_bytes, msgspec.json.encode(served))
                self._saved = served

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_SAVE_EVERY_S)
            await self.save(time.monotonic())


def _rebased(terms: _Terms, now_s: float) -> _Terms:
    """Convert start times into elapsed times, or the reverse."""
    return {disk: (store_id, epoch, now_s - seconds) for disk, (store_id, epoch, seconds) in terms.items()}
