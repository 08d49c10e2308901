"""Offline inspection and creation of write-ahead logs, for disaster recovery.

`inspect_log` reads a log as a starting member would, but writes nothing, so a torn tail stays in place. `create_log`
creates a log that starts after a log mark, possibly for a different owner. It is used when a member continues alone
after losing its cluster, and when a new cluster starts from a snapshot.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.raft_storage.disk import Disk, OsDisk
from plasmacloud.raft_storage.entry import Entry, HardState
from plasmacloud.raft_storage.wal import DEFAULT_SEGMENT_BYTES, Wal
from plasmacloud.raft_storage.wal_errors import write_error
from plasmacloud.raft_storage.wal_format import Identity, LogMark
from plasmacloud.raft_storage.wal_reader import SegmentReader
from plasmacloud.raft_storage.wal_recovery import Recovered, list_segments, recover, segment_name

_READ_BYTES = 1024 * 1024


class InspectedLog:
    """A read-only view of a stopped member's log, valid only inside `inspect_log`."""

    def __init__(self, path: Path, recovered: Recovered, reader: SegmentReader) -> None:
        self.path = path
        self.identity: Identity = recovered.headers[-1].identity
        self.hard_state = recovered.hard_state
        self.mark = recovered.mark
        self.torn = recovered.report.torn
        self.segments = recovered.report.segments
        self.newest_segment: Path = path / segment_name(recovered.headers[-1].segment)
        self._index = recovered.index
        self._reader = reader

    @property
    def first_index(self) -> int:
        return self._index.base_index + 1

    @property
    def last_index(self) -> int:
        return self._index.last_index

    @property
    def last_term(self) -> int:
        return self._index.last_term

    def term(self, index: int) -> int:
        """Return the term of an entry, or of ``first_index - 1``. Raises `Compacted` or `Unavailable`."""
        return self._index.term(index)

    def entries(self, first: int) -> Iterator[Entry]:
        """Yield every entry from ``first`` on, read from disk and verified. Raises `CorruptLog`."""
        assert first >= self.first_index
        while first <= self.last_index:
            found = self._reader.read(self._index, first, self.last_index + 1, _READ_BYTES)
            yield from found
            first += len(found)


@contextmanager
def inspect_log(path: Path, *, disk: Disk | None = None) -> Iterator[InspectedLog]:
    """Lock a log and read it. Raises `DirectoryInUse` while its member runs, `CorruptLog` or `StorageError`."""
    disk = OsDisk() if disk is None else disk
    with reported_as(StorageError, f"reading the log in {path} failed"):
        lock = disk.lock_directory(path)
    try:
        numbers = list_segments(disk, path)
        if not numbers:
            raise StorageError(f"there is no log in {path}", hint="check that the path is a member's data directory")
        recovered = recover(disk, path, numbers, None, 0, repair=False)
        with closing(SegmentReader(disk, path)) as reader:
            yield InspectedLog(path, recovered, reader)
    finally:
        lock.release()


def create_log(
    path: Path,
    *,
    identity: Identity,
    mark: LogMark,
    hard_state: HardState,
    disk: Disk | None = None,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
) -> None:
    """Durably create a log in the new directory ``path`` that starts after ``mark``. Raises `StorageError`.

    The commit index in ``hard_state`` must not exceed the mark.
    """
    assert hard_state.commit <= mark.index
    assert hard_state.term >= mark.term
    disk = OsDisk() if disk is None else disk
    with closing(Wal.open(path, identity=identity, disk=disk, segment_bytes=segment_bytes, initial_mark=mark)) as wal:
        assert wal.recovery.created, "the directory already contains a log"
        wal.append_blocking(hard_state, ())
    try:
        disk.sync_directory(path.parent)
    except OSError as error:
        raise write_error(f"making the directory {path} durable", error) from error
