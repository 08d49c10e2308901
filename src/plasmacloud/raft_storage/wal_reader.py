"""Verified reads of old log entries from the segments.

A lagging follower or a restart needs entries that have left the in-memory window. Each record's checksum, index and
term are verified, because the entries may be sent to other members.
"""

from collections import OrderedDict
from pathlib import Path

from plasmacloud.base.errors import StorageError
from plasmacloud.raft_storage.disk import Disk, DiskFile
from plasmacloud.raft_storage.entry import RECORD_HEADER, RECORD_HEADER_BYTES, CorruptRecord, Entry
from plasmacloud.raft_storage.entry_codec import decode_entry
from plasmacloud.raft_storage.wal_errors import CorruptLog
from plasmacloud.raft_storage.wal_index import LogIndex, unpack_location
from plasmacloud.raft_storage.wal_recovery import segment_name

_CHUNK_BYTES = 256 * 1024
_MAX_OPEN_FILES = 8


class SegmentReader:
    """Positioned reads in any segment. Owned by the thread that owns the index."""

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self._directory = directory
        self._files: OrderedDict[int, DiskFile] = OrderedDict()

    def read(self, index: LogIndex, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """Read entries from [lo, hi) up to ``max_bytes``, but always at least one. Raises `CorruptLog`."""
        found: list[Entry] = []
        chunk, chunk_segment, chunk_at = b"", 0, 0
        left = max_bytes
        for wanted in range(lo, hi):
            segment, offset = unpack_location(index.location(wanted))
            at = offset - chunk_at
            if segment != chunk_segment or not 0 <= at <= len(chunk) - RECORD_HEADER_BYTES:
                chunk = self._pread(segment, min(max(left, 4096), _CHUNK_BYTES), offset)
                chunk_segment, chunk_at, at = segment, offset, 0
            if len(chunk) - at >= RECORD_HEADER_BYTES:
                size_bytes = RECORD_HEADER_BYTES + RECORD_HEADER.unpack_from(chunk, at)[1]
                if size_bytes > left and found:
                    break
                if at + size_bytes > len(chunk):
                    chunk = self._pread(segment, size_bytes, offset)
                    chunk_at, at = offset, 0
            entry = self._decode(chunk, at, segment, offset)
            if entry.index != wanted or entry.term != index.term(wanted):
                raise CorruptLog(
                    str(self._directory / segment_name(segment)),
                    offset,
                    f"holds entry {entry.index} of term {entry.term} where entry {wanted} of term "
                    f"{index.term(wanted)} was written",
                )
            found.append(entry)
            left -= len(entry.record)
            if left < 0:
                break
        return found

    def forget(self, segment: int) -> None:
        """Close the file of a segment that is about to be removed."""
        file = self._files.pop(segment, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        for segment in list(self._files):
            self.forget(segment)

    def _decode(self, chunk: bytes, at: int, segment: int, offset: int) -> Entry:
        try:
            return decode_entry(chunk, at)[0]
        except CorruptRecord as error:
            name = str(self._directory / segment_name(segment))
            raise CorruptLog(name, offset, f"an entry that was acknowledged is damaged: {error}") from None

    def _pread(self, segment: int, size_bytes: int, offset: int) -> bytes:
        try:
            return self._file(segment).pread(size_bytes, offset)
        except OSError as error:
            path = self._directory / segment_name(segment)
            raise StorageError(
                f"reading {size_bytes} bytes at byte {offset} of {path} failed: {error.strerror or error}",
                hint="check the disk and the kernel log",
            ) from error

    def _file(self, segment: int) -> DiskFile:
        file = self._files.get(segment)
        if file is None:
            file = self._files[segment] = self._disk.open(self._directory / segment_name(segment))
            if len(self._files) > _MAX_OPEN_FILES:
                self._files.popitem(last=False)[1].close()
        else:
            self._files.move_to_end(segment)
        return file
