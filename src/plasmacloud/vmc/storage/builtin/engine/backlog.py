"""Estimates the cost of a volume's next sync, so that no flush takes long enough to make a drive look hung."""

from typing import Final

from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES

BACKLOG_BYTES: Final = 64 << 20
"""A background sync starts at this much unsynced work, and writes wait at twice as much."""
_TARGET_SYNC_S: Final = 0.25
_MIN_SEEK_BYTES: Final = 4 << 10
_MIN_SAMPLE_SEEKS: Final = 512


class WriteCosts:
    """Counts a write as its length, plus a seek if it is the first to its chunk since the last sync.

    A seek counts as a whole chunk, unless the last large sync has shown that the drive is faster than that.
    """

    def __init__(self) -> None:
        self._seek_bytes = CHUNK_BYTES
        self._chunks: set[int] = set()

    def charge(self, offset: int, length: int) -> int:
        """Return the cost of a write in bytes."""
        chunk = offset // CHUNK_BYTES
        if chunk in self._chunks:
            return length
        self._chunks.add(chunk)
        return length + self._seek_bytes

    def begin_sync(self) -> int:
        """Return the number of seeks in the sync that begins."""
        chunks, self._chunks = self._chunks, set()
        return len(chunks)

    def end_sync(self, seeks: int, took_s: float) -> None:
        if seeks >= _MIN_SAMPLE_SEEKS:
            measured_bytes = int(took_s / seeks * BACKLOG_BYTES / _TARGET_SYNC_S)
            # One fast sync may only have filled the drive's cache, so the estimate falls gradually.
            self._seek_bytes = min(CHUNK_BYTES, max(measured_bytes, self._seek_bytes // 2, _MIN_SEEK_BYTES))
