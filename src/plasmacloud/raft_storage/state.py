"""The applied state on disk: an ordered table of records and a few named metadata values, committed together.

The log makes writes durable, so this store only has to be *consistent*. It is synced at checkpoints (about once a
second), each a single transaction with new records, deletions and the applied index they belong to. Anything lost in a
crash is replayed from the log.

**Why LMDB.** Measured beside SQLite (WAL mode, FULL) with ``bench/state_store.py``: 300 000 records of 150 bytes, keys
in revision order, a checkpoint on a worker thread while the event loop reads. The machine had two shared cores, so the
ratios count more than the figures:

==========================================  ===========  ===========
.                                           SQLite       LMDB
==========================================  ===========  ===========
commit of 1 000 records                     3.0 ms       1.4 ms
commit of 10 000 records                    35 ms        11 ms
commit of 100 000 records                   252 ms       100 ms
point read, p50, nothing else running       8.4 us       4.7 us
point read, p50, during the commit          10 to 28 us  4.8 us
file bytes per record                       249          179
full scan, records/s (ours checks CRCs)     2.9 M        1.6 M
commit of 100 000, keys in random order     1 195 ms     866 ms
file bytes per record, random order         372          503
==========================================  ===========  ===========

LMDB readers never wait, and LMDB has no log of its own that needs checkpointing. SQLite gives a smaller file when keys
arrive in random order, but ours arrive in revision order. Passing a list to LMDB in one call (``putmulti``) takes two
thirds of the time of single puts, but holds the GIL throughout and delays the event loop. Lists of 256, each followed
by a pause of 50 us, keep that delay within about a millisecond at the 99th percentile on an idle machine.

Every value carries a CRC-32 over key and value, because LMDB has no checksums and a silently corrupted record would be
served, and sent to other members, indefinitely.

**Threads.** `commit` runs on a worker thread while reads run on the event loop: LMDB readers see the last committed
state and never wait for a writer. Reads are excluded only while the memory map grows or the file is replaced, by a lock
that they hold for microseconds.
"""

import errno
import os
import shutil
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Self, cast

import lmdb

from plasmacloud.base.errors import StorageError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.raft_storage.disk import PAUSE_S
from plasmacloud.raft_storage.pinned_state import CRC_BYTES, RECORDS_PER_TURN, PinnedState, intact, seal, unsealed
from plasmacloud.raft_storage.record_store import DEFAULT_PIN_S, Sealed
from plasmacloud.raft_storage.wal_errors import (
    UPGRADE,
    CorruptState,
    DiskFull,
    UnsupportedFormat,
    WriteFailed,
    WrongIdentity,
)
from plasmacloud.raft_storage.wal_format import Identity

DEFAULT_MAP_BYTES = 64 * 1024 * 1024 * 1024  # address space, not disk space
MAX_KEY_BYTES = 511
_MIN_MAP_BYTES = 1024 * 1024
_FORMAT_NAME = b"\0format"
_FORMAT_KIND = b"plasmacloud state "
_FORMAT = _FORMAT_KIND + b"1"
_IDENTITY_NAME = b"\0identity"
_SCAN_RECORDS = 512
_SCAN_BYTES = 256 * 1024
_BUILD_BYTES = 16 * 1024 * 1024
_COMPACT_COPY = "defragment.tmp"
_SPARE_BYTES = 128 * 1024 * 1024  # left for the log while a compact copy is written
_PIN_WAIT_S = 10.0
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class StateStore:
    """An LMDB store with an ordered table "kv" of byte strings and named metadata. Keys have 1 to 511 bytes."""

    def __init__(self, path: Path, env: lmdb.Environment) -> None:
        """Use `open` instead of calling this directly."""
        self.path = path
        self._env = env
        self._page_bytes: int = env.stat()["psize"]
        self._kv = env.open_db(b"kv")
        self._meta = env.open_db(b"meta")
        self._remap = threading.Lock()  # held while reading, and while the map changes
        self._writer = threading.Lock()
        self._pin_gate = threading.Lock()  # held to begin a pin, and while the map changes
        self._pins: dict[PinnedState, float] = {}  # pin -> maximum age in seconds
        self.longest_pin_s = 0.0
        self._failure: StorageError | None = None
        self._closed = False

    @classmethod
    def open(cls, path: Path, *, map_bytes: int = DEFAULT_MAP_BYTES, identity: Identity | None = None) -> Self:
        """Create or open the store in the directory ``path``. The caller must hold the data directory's lock.

        ``map_bytes`` is the initial address space of the memory map. The map grows with the data, and starts smaller if
        the process cannot map that much. ``identity`` binds the store to a member. Raises `CorruptState`,
        `UnsupportedFormat`, `WrongIdentity`, `DiskFull` or `StorageError`.
        """
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            (path / _COMPACT_COPY).unlink(missing_ok=True)
            file = path / "data.mdb"
            fresh = not file.exists() or file.stat().st_size == 0
            env = _open_env(path, map_bytes)
            try:
                incomplete = _complete_file(file, env)
                store = cls(path, env)
                store._check_owner(fresh, identity)
                if incomplete:
                    store._verify()
                env.reader_check()
            except BaseException:
                env.close()
                raise
            _sync_directories(path)
        except (lmdb.Error, OSError) as error:
            raise _translate(error, path, "opening") from error
        return store

    @classmethod
    def build(
        cls,
        path: Path,
        chunks: Iterable[Sequence[Sealed]],
        meta: Mapping[str, bytes],
        *,
        identity: Identity,
        map_bytes: int = DEFAULT_MAP_BYTES,
    ) -> None:
        """Durably fill a new store with sealed records in key order, and close it. Blocks.

        The metadata is written last, so an interrupted build has none. Raises `StorageError`, and whatever ``chunks``
        raises.
        """
        with closing(cls.open(path, map_bytes=map_bytes, identity=identity)) as store:
            for chunk in _batches(chunks, _BUILD_BYTES):
                store._load(chunk)
            store.commit((), (), meta)

    # --- reading ------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key as of the last finished commit."""
        return self._read(key, meta=False)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of ``keys`` from a single commit, in order, with None for each missing key."""
        try:
            with self._remap, self._env.begin(db=self._kv) as txn:
                found = list(map(txn.cursor().get, keys))  # a cursor searches its current page first
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error
        if all(found) and (values := unsealed(keys, cast(list[bytes], found))) is not None:
            return cast(list[bytes | None], values)
        return [None if raw is None else self._unwrap(key, raw) for key, raw in zip(keys, found, strict=True)]

    def scan(self, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records with start <= key < end in key order.

        Read in chunks of a few hundred, each in a transaction of its own, so that a slow consumer does not keep LMDB
        from reusing pages. Commits that finish between two chunks are seen from then on.
        """
        after: bytes | None = None
        while chunk := self._scan_checked(start, after, end):
            yield from chunk
            after = chunk[-1][0]

    def meta(self, name: str) -> bytes | None:
        """Return a metadata value as of the last finished commit."""
        return self._read(name.encode(), meta=True)

    def size_bytes(self) -> int:
        return (self.path / "data.mdb").stat().st_size

    def in_use_bytes(self) -> int:
        """Return the size of the pages that hold data. The rest of the file is free and will be reused."""
        with self._remap, self._env.begin() as txn:
            stats = (txn.stat(db) for db in (None, self._kv, self._meta))
            return sum(
                (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * self._page_bytes
                for stat in stats
            )

    def count(self) -> int:
        with self._remap, self._env.begin() as txn:
            return txn.stat(self._kv)["entries"]

    @contextmanager
    def pin(self, *, max_age_s: float = DEFAULT_PIN_S) -> Iterator[PinnedState]:
        """Pin the last finished commit, so that it can be read in full while commits continue. Thread-safe.

        The first commit after ``max_age_s`` revokes the pin (`PinLost`), so that a stuck reader cannot make the file
        grow indefinitely. ``longest_pin_s`` records the longest pin so far.
        """
        try:
            with self._pin_gate, self._remap:
                pinned = PinnedState(self.path, self._env.begin(), self._kv, self._meta)
                self._pins[pinned] = max_age_s
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error
        try:
            yield pinned
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error
        finally:
            pinned.release("the pin was released")
            self._pins.pop(pinned, None)
            self.longest_pin_s = max(self.longest_pin_s, pinned.age_s)

    # --- writing ------------------------------------------------------------------------------------------------

    def commit(self, puts: Sequence[tuple[bytes, bytes]], deletes: Sequence[bytes], meta: Mapping[str, bytes]) -> None:
        """Apply everything in one transaction: deletes, then puts, then meta. Fully synced when it returns. Blocks.

        Call it on a worker thread. After `DiskFull` nothing changed and the commit may be repeated once there is space;
        after `WriteFailed` the store takes no more commits, because what the disk holds is unknown.
        """
        with self._writer:
            if self._failure is not None:
                raise self._failure
            if self._closed:
                raise StorageError(f"state store {self.path} is closed")
            self._end_old_pins()
            try:
                while not self._try_commit(puts, deletes, meta):
                    self._grow()
            except (lmdb.Error, OSError) as error:
                failure = _translate(error, self.path, "committing to")
                if _errno(error) == errno.EIO and not self._has_room(puts):
                    failure = _disk_full(f"committing to state store {self.path} failed: {error}")
                if isinstance(failure, WriteFailed) and not isinstance(failure, DiskFull):
                    self._failure = failure
                raise failure from error

    def defragment(self) -> None:
        """Replace the file with a copy that has no free pages. Blocks; call it on a worker thread.

        Reads continue and commits wait. Both files hold the same commit, and one rename replaces the old file, so a
        crash at any point is harmless. Pins get a few seconds to end, and are then revoked. Raises `DiskFull` or
        `StorageError`.
        """
        deadline = time.monotonic() + _PIN_WAIT_S
        while self._pins and time.monotonic() < deadline:
            time.sleep(0.05)
        copy = self.path / _COMPACT_COPY
        with self._writer:
            if self._failure is not None:
                raise self._failure
            if self._closed:
                raise StorageError(f"state store {self.path} is closed")
            try:
                self._write_compact_copy(copy)
                self._switch_to(copy)
            except (lmdb.Error, OSError) as error:
                with suppress(OSError):
                    copy.unlink()
                raise _translate(error, self.path, "defragmenting") from error

    def close(self) -> None:
        """Close the store once any running commit has ended. A second call does nothing."""
        with self._writer, self._pin_gate, self._remap:
            if not self._closed:
                self._closed = True
                self._release_pins("the store was closed")
                self._env.close()

    # --- internals ----------------------------------------------------------------------------------------------

    def _write_compact_copy(self, copy: Path) -> None:
        needed = self.in_use_bytes() + _SPARE_BYTES
        if shutil.disk_usage(self.path).free < needed:
            raise DiskFull(f"defragmenting {self.path} needs {format_size(needed)} of free disk space")
        fd = os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            self._env.copyfd(fd, compact=True)
            os.fsync(fd)
        finally:
            os.close(fd)

    def _switch_to(self, copy: Path) -> None:
        """Continue with the copy. A failure after the rename is permanent, because a crash might undo the rename."""
        file = self.path / "data.mdb"
        with file.open("rb"):  # frees the old blocks, which is slow, only after the readers are let in again
            copy.replace(file)
            try:
                with self._pin_gate, self._remap:
                    self._release_pins("the store was defragmented")
                    map_bytes = self._env.info()["map_size"]
                    self._env.close()
                    self._env = _open_env(self.path, map_bytes)
                    self._kv, self._meta = self._env.open_db(b"kv"), self._env.open_db(b"meta")
                _sync_directories(self.path)
            except (lmdb.Error, OSError) as error:
                self._failure = WriteFailed(f"reopening state store {self.path} failed: {error}", hint="check the disk")
                raise self._failure from error

    def _try_commit(
        self, puts: Sequence[tuple[bytes, bytes]], deletes: Sequence[bytes], meta: Mapping[str, bytes]
    ) -> bool:
        """Attempt the commit. Return False, with nothing changed, if the map is full."""
        kv = self._kv
        try:
            with self._env.begin(write=True) as txn, txn.cursor(kv) as cursor:
                for start in range(0, len(deletes), RECORDS_PER_TURN):
                    for key in deletes[start : start + RECORDS_PER_TURN]:
                        txn.delete(key, b"", kv)
                    time.sleep(PAUSE_S)
                for start in range(0, len(puts), RECORDS_PER_TURN):
                    turn = puts[start : start + RECORDS_PER_TURN]
                    cursor.putmulti([(key, seal(key, value)) for key, value in turn])
                    time.sleep(PAUSE_S)  # without it the event loop may wait 5 ms for the interpreter lock
                for name, value in meta.items():
                    txn.put(name.encode(), seal(name.encode(), value), db=self._meta)
        except lmdb.MapFullError:
            return False
        return True

    def _load(self, chunk: Sequence[Sealed]) -> None:
        """Commit sealed records whose keys sort after everything in the store."""
        with self._writer:
            try:
                while not self._try_load(chunk):
                    self._grow()
            except (lmdb.Error, OSError) as error:
                if _errno(error) == errno.EIO and not self._has_room(chunk):
                    raise _disk_full(f"filling state store {self.path} failed: {error}") from error
                raise _translate(error, self.path, "filling") from error

    def _try_load(self, chunk: Sequence[Sealed]) -> bool:
        kv = self._kv
        try:
            with self._env.begin(write=True) as txn:
                put = txn.put
                for start in range(0, len(chunk), RECORDS_PER_TURN):
                    for key, sealed in chunk[start : start + RECORDS_PER_TURN]:
                        if not put(key, sealed, False, False, True, kv):
                            raise CorruptState(self.path, f"the record {key!r} is out of order")
                    time.sleep(PAUSE_S)
        except lmdb.MapFullError:
            return False
        return True

    def _has_room(self, puts: Sequence[tuple[bytes, bytes]]) -> bool:
        """Return whether the disk has space for this commit. LMDB reports a short write on a full disk as EIO."""
        wanted = _MIN_MAP_BYTES + 4 * sum(len(key) + len(value) for key, value in puts)
        fd = os.open(self.path / "data.mdb", os.O_RDWR | os.O_CLOEXEC)
        try:
            os.posix_fallocate(fd, os.fstat(fd).st_size, wanted)
        except OSError as error:
            return error.errno not in _FULL
        finally:
            os.close(fd)
        return True

    def _end_old_pins(self) -> None:
        for pinned, max_age_s in list(self._pins.items()):
            if pinned.age_s > max_age_s:
                pinned.release(f"it exceeded the limit of {format_duration(max_age_s)}, and commits need the space")

    def _release_pins(self, why: str) -> None:
        """Revoke all pins before the memory map is moved or closed."""
        for pinned in list(self._pins):
            pinned.release(why)

    def _grow(self) -> None:
        with self._pin_gate, self._remap:
            self._release_pins("the store had to grow")
            self._env.set_mapsize(self._env.info()["map_size"] * 2)

    def _read(self, key: bytes, *, meta: bool) -> bytes | None:
        try:
            with self._remap, self._env.begin(db=self._meta if meta else self._kv) as txn:
                raw = txn.get(key)
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error
        return None if raw is None else self._unwrap(key, raw)

    def _scan_checked(self, start: bytes, after: bytes | None, end: bytes | None) -> list[tuple[bytes, bytes]]:
        try:
            return self._scan_chunk(start, after, end)
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error

    def _verify(self) -> None:
        """Read every record, and raise `CorruptState` if any is missing or corrupt."""
        found = sum(1 for _ in self.scan())
        if found != self.count():
            raise CorruptState(self.path, f"only {found} of {self.count()} records were found")

    def _scan_chunk(self, start: bytes, after: bytes | None, end: bytes | None) -> list[tuple[bytes, bytes]]:
        found: list[tuple[bytes, bytes]] = []
        size_bytes = 0
        with self._remap, self._env.begin(db=self._kv) as txn, txn.cursor() as cursor:
            more = cursor.set_range(start if after is None else after)
            if more and after is not None and cursor.key() == after:
                more = cursor.next()
            while more and len(found) < _SCAN_RECORDS and size_bytes < _SCAN_BYTES:
                key, raw = cursor.item()
                if end is not None and key >= end:
                    break
                found.append((key, self._unwrap(key, raw)))
                size_bytes += len(key) + len(raw)
                more = cursor.next()
        return found

    def _unwrap(self, key: bytes, raw: bytes) -> bytes:
        if not intact(key, raw):
            raise CorruptState(self.path, f"the record {key!r} has a wrong checksum")
        return raw[:-CRC_BYTES]

    def _check_owner(self, fresh: bool, identity: Identity | None) -> None:
        """Record the format and owner in a new store, or verify them in an existing one."""
        mine = b"" if identity is None else b"%d/%d" % (identity.cluster_id, identity.member_id)
        found = self._read(_FORMAT_NAME, meta=True)
        if found is None and (fresh or self.count() == 0):
            self.commit((), (), {_FORMAT_NAME.decode(): _FORMAT, _IDENTITY_NAME.decode(): mine})
            return
        if found is not None and found != _FORMAT and found.startswith(_FORMAT_KIND):
            raise UnsupportedFormat(
                f"state store {self.path} has the format {found.decode(errors='replace')!r}, which this version cannot "
                "read",
                hint=UPGRADE,
            )
        if found != _FORMAT:
            raise CorruptState(self.path, "not written by PlasmaCloud")
        owner = self._read(_IDENTITY_NAME, meta=True) or b""
        if mine and owner and owner != mine:
            raise WrongIdentity(
                f"state store {self.path} belongs to cluster/member {owner.decode()}, not {mine.decode()}",
                hint="check the configured data directory, member name and cluster token",
            )


def _batches(chunks: Iterable[Sequence[Sealed]], size_bytes: int) -> Iterator[list[Sealed]]:
    """Merge small chunks into batches, to amortise the sync of each commit."""
    batch: list[Sealed] = []
    found_bytes = 0
    for chunk in chunks:
        batch += chunk
        found_bytes += sum([len(key) + len(sealed) for key, sealed in chunk])
        if found_bytes >= size_bytes:
            yield batch
            batch, found_bytes = [], 0
    if batch:
        yield batch


def _open_env(path: Path, map_bytes: int) -> lmdb.Environment:
    """Open the environment, halving the map size until the process can map it."""
    file = path / "data.mdb"
    needed = max(_MIN_MAP_BYTES, file.stat().st_size if file.exists() else 0)
    size_bytes = max(map_bytes, needed)
    while True:
        try:
            return lmdb.open(os.fspath(path), map_size=size_bytes, max_dbs=2, mode=0o600, subdir=True)
        except (lmdb.Error, OSError) as error:
            if not isinstance(error, lmdb.MemoryError) and _errno(error) != errno.ENOMEM:
                raise
            if size_bytes // 2 < needed:
                raise
            size_bytes //= 2


def _complete_file(file: Path, env: lmdb.Environment) -> bool:
    """Extend the file to the length that its header declares, and return whether it was too short.

    Touching a page beyond the end of the file kills the process. The file may be short because it was truncated, or
    because its last pages were allocated and freed in one transaction and never written. Only reading the data can
    tell.
    """
    expected = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    if file.stat().st_size >= expected:
        return False
    os.truncate(file, expected)
    return True


def _sync_directories(path: Path) -> None:
    for directory in (path, path.parent):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def _errno(error: Exception) -> int:
    if isinstance(error, OSError):
        return error.errno or 0
    code = getattr(error, "code", 0)
    return code if isinstance(code, int) else 0


def _disk_full(reason: str) -> DiskFull:
    return DiskFull(reason, hint="free disk space; the commit can then be retried")


def _translate(error: Exception, path: Path, action: str) -> StorageError:
    """Convert an LMDB or system error into a `StorageError` for the operator."""
    if isinstance(error, lmdb.InvalidError | lmdb.CorruptedError | lmdb.VersionMismatchError | lmdb.PageNotFoundError):
        return CorruptState(path, f"not a usable state file ({error})")
    if isinstance(error, lmdb.BadValsizeError):
        return StorageError(f"{action} state store {path}: keys must have 1 to {MAX_KEY_BYTES} bytes")
    reason = f"{action} state store {path} failed: {error}"
    if _errno(error) in _FULL:
        return _disk_full(reason)
    return WriteFailed(reason, hint="check the disk and the kernel log")


__all__ = ["DEFAULT_MAP_BYTES", "MAX_KEY_BYTES", "CorruptState", "StateStore"]
