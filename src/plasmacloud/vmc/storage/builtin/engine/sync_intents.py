"""Lets a server process find out whether a sync has failed in its dead predecessor.

Linux reports a failed writeback once, and then counts the pages as clean. If the process that got the error dies before
it has recorded it, the next sync succeeds although the drive lacks acknowledged writes.

So every sync is preceded by an *intent*, which lists the writes since the last successful sync. Writes during the sync
are added before they are acknowledged, because it may consume their errors too. Only a successful sync clears the list.
The intent is never synced: it has to outlive the process, and a reboot restarts the guest anyway.

A successor runs `SyncIntents.audit` before it serves the volume. The writes count as durable only if all of this holds:

- Its own syncs of the data and the checksums succeed. They report any error that no process has seen.
- It can read the intent. An absent one proves nothing, so a process that cannot write its intent may erase it instead.
- Every listed block is still cached, and the drive returns the same data. The cache of a lost write differs from the
  drive. After an eviction, its checksum usually would too, but all versions of some blocks have the same CRC.
- Every listed block matches its checksum, in case it was evicted and read again. Blocks that were being overwritten at
  the death are exempt, because their checksums follow their data.

Otherwise the replica counts as having lost power, so a secondary takes over or the guest restarts.
"""

import contextlib
import os
import threading
from array import array
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from plasmacloud.vmc.storage.builtin.files.crc_file import INTENT_AT, INTENT_BYTES
from plasmacloud.vmc.storage.builtin.files.drive_reads import read_uncached
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.block_set import BlockSet, pieces
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, Range, allocated_units, read_at
from plasmacloud.vmc.storage.shared.nbd.wire import Operation

# An intent is an array of offsets and lengths. These pairs are no ranges:
_APPLIED: Final = (1, 0)  # The writes before it have their checksums.
_END: Final = (2, 0)
_PAIR_BYTES: Final = 16
_END_BYTES: Final = array("Q", _END).tobytes()


class SyncIntents:
    """The intents of one volume, in its checksum ``file``. Methods raise ``OSError``, and syncs must take turns."""

    def __init__(self, file: SharedFile | None = None) -> None:
        self.file = file
        self._entries = array("Q")
        self._covered = 0  # the number of entries whose writes the running sync makes durable
        self._stored: int | None = None  # the number of entries in the file, while it has to follow the writes
        self._applied = 0
        self._lock = threading.Lock()

    def begin_writes(self, writes: Sequence[Operation]) -> None:
        """List writes that are about to be applied. Batches must take turns."""
        with self._lock:
            for _, _, offset, length, data in writes:
                if length and data is None:  # A hole is journalled, so only the blocks at its edges can be lost.
                    self._entries.fromlist([offset, 1, offset + length - 1, 1])
                elif length:
                    self._entries.fromlist([offset, length])
            self._store()

    def end_writes(self) -> None:
        with self._lock:
            self._entries.extend(_APPLIED)
            self._applied = len(self._entries)
            self._store()

    def begin_sync(self) -> None:
        with self._lock:
            self._covered, self._stored = self._applied, 0
            self._store()

    def end_sync(self) -> None:
        """Clear the intent after a successful sync. This does not raise, because an older intent is safe."""
        with self._lock:
            if self._entries:
                self.clear()
            del self._entries[: self._covered]
            self._applied, self._covered, self._stored = self._applied - self._covered, 0, None

    def clear(self) -> None:
        with contextlib.suppress(OSError):
            self._write(0, _END_BYTES)

    def _store(self) -> None:
        if self._stored is not None and self._entries:
            start, self._stored = self._stored * self._entries.itemsize, len(self._entries)
            start -= start % BLOCK_BYTES
            data = self._entries[start // self._entries.itemsize :].tobytes() + _END_BYTES
            if start + len(data) <= INTENT_BYTES:
                with contextlib.suppress(OSError):
                    self._write(start, data)
                    return
            self._stored = 0  # If the intent cannot be erased either, no write may pass until it is whole again.
            self._erase()
            self._stored = None

    def _erase(self) -> None:
        try:
            self._write(0, bytes(_PAIR_BYTES))
        except OSError:
            if self.file is not None:
                self.file.write(INTENT_AT, BLOCK_BYTES, None)  # A hole needs no space.

    def _write(self, start: int, data: bytes) -> None:
        """Write whole pages, because a write to a part of a page fails if the drive cannot read the rest."""
        if self.file is not None:
            data += bytes(-len(data) % BLOCK_BYTES)
            self.file.write(INTENT_AT + start, len(data), data)

    def _read(self) -> tuple[list[Range], list[Range]] | None:
        """Return the listed writes that were complete and those that were not, or None if there is no intent."""
        applied, begun = list[Range](), list[Range]()
        for start in range(0, INTENT_BYTES, BLOCK_BYTES) if self.file is not None else ():
            assert self.file is not None
            entries = array("Q", read_at(self.file.fileno(), INTENT_AT + start, BLOCK_BYTES))
            for pair in zip(entries[::2], entries[1::2], strict=True):
                if pair == _END:
                    return applied, begun
                if pair == _APPLIED:
                    applied += begun
                    begun = []
                elif pair[1]:
                    begun.append(pair)
                else:
                    return None
        return None

    def audit(self, data: SharedFile, sync: Callable[[], bool], accepts: Callable[[int, bytes], bool]) -> bool:
        """Return whether a dead process's acknowledged writes are durable. Call `clear` once the result is recorded.

        ``sync`` syncs the data, and returns whether the checksums could be synced too. ``accepts`` verifies blocks.
        """
        size_bytes, listed = os.fstat(data.fileno()).st_size, None
        with contextlib.suppress(OSError):
            listed = self._read()
        applied, begun = (_blocks(each, size_bytes) for each in listed or ([], []))
        is_cached = listed is not None and _is_cached(data, applied.within(0, size_bytes))
        self._erase()  # The next sync covers writes that no intent lists.
        if not (sync() and is_cached):
            return False
        try:
            for offset, length in pieces(applied.within(0, size_bytes), CHUNK_BYTES):
                cached = read_at(data.fileno(), offset, length)
                if cached != read_uncached(data.fileno(), offset, length):
                    return False
                for start, count in BlockSet.of([(offset, length)]).without(begun).within(offset, length):
                    if not accepts(start, cached[start - offset : start - offset + count]):
                        return False
        except OSError:
            return False
        return True


def _blocks(ranges: Iterable[Range], size_bytes: int) -> BlockSet:
    return BlockSet.of((offset, min(length, size_bytes - offset)) for offset, length in ranges if offset < size_bytes)


def _is_cached(data: SharedFile, ranges: Iterable[Range]) -> bool:
    """Return False if a page with data has been evicted. Some file systems cannot tell."""
    for offset, length in ranges:
        for block in allocated_units(data.fileno(), offset, offset + length, BLOCK_BYTES):
            try:
                os.preadv(data.fileno(), [bytearray(1)], block * BLOCK_BYTES, os.RWF_NOWAIT)
            except OSError as error:
                return not isinstance(error, BlockingIOError)
    return True
