"""The applied state on disk: one ordered table of records and a few named values, committed together.

The log makes writes durable; this store only has to be *consistent*. It is synced at checkpoints (about once a second),
each one transaction holding new records, deletions and the applied index they belong to. What a crash takes away, the
log replays.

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

LMDB readers wait for nobody and its file has no second log that must be folded back at some moment. SQLite wins where
keys come in random order, in file size; ours come in revision order. Lists handed to LMDB in one call (``putmulti``)
take two thirds of what single puts take, but keep the interpreter lock for the whole call and make the event loop late;
lists of 256, with a pause of 50 us behind each, keep it within about a millisecond at the 99th percentile on an idle
machine.

Every value carries a CRC-32 over key and value, because LMDB itself has no checksums and a silently altered record
would be served, and sent to other members, for ever.

**Threads.** `commit` runs on a worker thread, reads on the event loop at the same time: LMDB readers see the last
committed state and never wait for a writer. The one moment when nobody may read is while the memory map grows; a lock
that reads hold for microseconds covers it.
"""

import errno
import os
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self, cast

import lmdb

from plasmacloud.base.errors import StorageError
from plasmacloud.base.units import format_duration
from plasmacloud.storage.disk import PAUSE_S
from plasmacloud.storage.pinned_state import CRC_BYTES, RECORDS_PER_TURN, PinnedState, intact, seal, unsealed
from plasmacloud.storage.record_store import DEFAULT_PIN_S, Sealed
from plasmacloud.storage.wal_errors import (
    UPGRADE,
    CorruptState,
    DiskFull,
    UnsupportedFormat,
    WriteFailed,
    WrongIdentity,
)
from plasmacloud.storage.wal_format import Identity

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
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class StateStore:
    """Table "kv" of bytes to bytes in key order, and named meta values. Keys have 1 to 511 bytes."""

    def __init__(self, path: Path, env: lmdb.Environment) -> None:
        """Use `open`."""
        self.path = path
        self._env = env
        self._page_bytes: int = env.stat()["psize"]
        self._kv = env.open_db(b"kv")
        self._meta = env.open_db(b"meta")
        self._remap = threading.Lock()  # held while reading, and while the map changes
        self._writer = threading.Lock()
        self._pin_gate = threading.Lock()  # held to begin a pin, and while the map changes
        self._pins: dict[PinnedState, float] = {}  # with the age that each may reach
        self.longest_pin_s = 0.0
        self._failure: StorageError | None = None
        self._closed = False

    @classmethod
    def open(cls, path: Path, *, map_bytes: int = DEFAULT_MAP_BYTES, identity: Identity | None = None) -> Self:
        """Create or open the store in the directory ``path``; the caller holds a lock on the data directory.

        ``map_bytes`` is address space; the map grows when the data outgrows it, and starts smaller where the process
        may not have that much. With ``identity`` the store is bound to that member. Raises `CorruptState`,
        `UnsupportedFormat`, `WrongIdentity`, `DiskFull` or `StorageError`.
        """
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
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
        """Fill a new store with records that come in key order, sealed, and close it; all durable on return. Blocks.

        The named values come last: a store whose filling was cut short has none. Raises `StorageError`, and whatever
        ``chunks`` raises.
        """
        store = cls.open(path, map_bytes=map_bytes, identity=identity)
        try:
            for chunk in _batches(chunks, _BUILD_BYTES):
                store._load(chunk)
            store.commit((), (), meta)
        finally:
            store.close()

    # --- reading ------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """The value of a key as of the last finished commit."""
        return self._read(key, self._kv)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of the keys in their order, None for a key that does not exist; all as of one commit."""
        try:
            with self._remap, self._env.begin(db=self._kv) as txn:
                found = list(map(txn.cursor().get, keys))  # a cursor looks on its own page first
        except lmdb.Error as error:
            raise _translate(error, self.path, "reading") from error
        if all(found) and (values := unsealed(keys, cast(list[bytes], found))) is not None:
            return cast(list[bytes | None], values)
        return [None if raw is None else self._unwrap(key, raw) for key, raw in zip(keys, found, strict=True)]

    def scan(self, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Records with start <= key < end in key order.

        Read in chunks of a few hundred, each in a transaction of its own, so that a slow consumer does not keep LMDB
        from reusing pages. Commits that finish between two chunks are seen from then on.
        """
        after: bytes | None = None
        while chunk := self._scan_checked(start, after, end):
            yield from chunk
            after = chunk[-1][0]

    def meta(self, name: str) -> bytes | None:
        """A named value as of the last finished commit."""
        return self._read(name.encode(), self._meta)

    def size_bytes(self) -> int:
        """Size of the file."""
        return (self.path / "data.mdb").stat().st_size

    def in_use_bytes(self) -> int:
        """Bytes of the pages that hold data; the rest of the file is free and will be reused."""
        with self._remap, self._env.begin() as txn:
            stats = (txn.stat(db) for db in (None, self._kv, self._meta))
            return sum(
                (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * self._page_bytes
                for stat in stats
            )

    def count(self) -> int:
        """Number of records."""
        with self._remap, self._env.begin() as txn:
            return txn.stat(self._kv)["entries"]

    @contextmanager
    def pin(self, *, max_age_s: float = DEFAULT_PIN_S) -> Iterator[PinnedState]:
        """Hold the state of the last finished commit still, to read all of it while commits go on. Any thread.

        The first commit after ``max_age_s`` ends it (`PinLost`), so that a reader that is stuck does not make the file
        grow for ever. ``longest_pin_s`` tells how long the longest one so far lived.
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
            pinned.let_go("the pin was released")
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

    def close(self) -> None:
        """Close the file after a running commit ended; idempotent."""
        with self._writer, self._pin_gate, self._remap:
            if not self._closed:
                self._closed = True
                self._let_go_of_pins("the store was closed")
                self._env.close()

    # --- inside -------------------------------------------------------------------------------------------------

    def _try_commit(
        self, puts: Sequence[tuple[bytes, bytes]], deletes: Sequence[bytes], meta: Mapping[str, bytes]
    ) -> bool:
        """False when the map is full; nothing was changed then."""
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
        """One commit of sealed records that follow everything in the store."""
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
                            raise CorruptState(self.path, f"the record {key!r} comes out of order")
                    time.sleep(PAUSE_S)
        except lmdb.MapFullError:
            return False
        return True

    def _has_room(self, puts: Sequence[tuple[bytes, bytes]]) -> bool:
        """Whether the disk would take a commit of this size: LMDB reports a write that was cut short as EIO."""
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
                pinned.let_go(f"it may take {format_duration(max_age_s)}, and commits need the space")

    def _let_go_of_pins(self, why: str) -> None:
        """The map is about to move: nobody may be reading from it."""
        for pinned in list(self._pins):
            pinned.let_go(why)

    def _grow(self) -> None:
        with self._pin_gate, self._remap:
            self._let_go_of_pins("the store had to grow")
            self._env.set_mapsize(self._env.info()["map_size"] * 2)

    def _read(self, key: bytes, db: "lmdb._Database") -> bytes | None:
        try:
            with self._remap, self._env.begin(db=db) as txn:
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
        """Read everything: a record that is gone or altered raises."""
        found = sum(1 for _ in self.scan())
        if found != self.count():
            raise CorruptState(self.path, f"{found} of {self.count()} records are there")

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
        """A new store gets its marks; an old one must have them."""
        mine = b"" if identity is None else b"%d/%d" % (identity.cluster_id, identity.member_id)
        found = self._read(_FORMAT_NAME, self._meta)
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
        owner = self._read(_IDENTITY_NAME, self._meta) or b""
        if mine and owner and owner != mine:
            raise WrongIdentity(
                f"state store {self.path} belongs to cluster/member {owner.decode()}, not {mine.decode()}",
                hint="check the configured data directory, member name and cluster token",
            )


def _batches(chunks: Iterable[Sequence[Sealed]], size_bytes: int) -> Iterator[list[Sealed]]:
    """Small chunks together, so that each commit is worth its sync."""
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
    """Open with as much address space as the process may have."""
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
    """Make the file as long as its header says; True when something was missing.

    Touching a page behind the end of the file kills the process. The file may be short because it was cut, or because
    its last pages were freed by the transaction that allocated them and never written; only looking at the data tells.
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
    return DiskFull(reason, hint="free space; the commit can be repeated then")


def _translate(error: Exception, path: Path, action: str) -> StorageError:
    """What an LMDB or system error means for the operator."""
    if isinstance(error, lmdb.InvalidError | lmdb.CorruptedError | lmdb.VersionMismatchError | lmdb.PageNotFoundError):
        return CorruptState(path, f"not a usable state file ({error})")
    if isinstance(error, lmdb.BadValsizeError):
        return StorageError(f"{action} state store {path}: keys must have 1 to {MAX_KEY_BYTES} bytes")
    reason = f"{action} state store {path} failed: {error}"
    if _errno(error) in _FULL:
        return _disk_full(reason)
    return WriteFailed(reason, hint="check the disk and the kernel log")


__all__ = ["DEFAULT_MAP_BYTES", "MAX_KEY_BYTES", "CorruptState", "StateStore"]
