"""A consistent view of the state store that stays fixed while commits continue. Snapshots are read from it.

The view is an LMDB read transaction. It does not slow the writer, but while it is open, freed pages cannot be reused,
so the file grows, and the memory map cannot move. The store therefore revokes a pin when it exceeds its maximum age or
the map has to grow. The reader gets `PinLost` on its next read and starts again. A read holds the lock for only one
small chunk.

Records are returned as stored, *sealed* with a trailing CRC-32 of key and value. The checksum is verified here and
passed on, so that it protects the record from one member's disk to another's.
"""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import cast

import lmdb

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import StorageError
from plasmacloud.base.units import format_duration
from plasmacloud.raft_storage.disk import PAUSE_S
from plasmacloud.raft_storage.record_store import Sealed
from plasmacloud.raft_storage.wal_errors import CorruptState

CRC_BYTES = 4
RECORDS_PER_TURN = 256
"""The number of records after which a thread doing bulk work yields the GIL to the event loop."""
_RESIDUE = 0x2144DF1C  # the CRC-32 of anything followed by its own CRC-32
_PAUSE_BYTES = 256 * 1024


class PinLost(StorageError):
    """The store revoked the pinned view. The reader must start again."""


def seal(key: bytes, value: bytes) -> bytes:
    """Append the checksum of key and value to the value."""
    return value + crc32(value, crc32(key)).to_bytes(CRC_BYTES, "little")


def intact(key: bytes, sealed: bytes) -> bool:
    """Return whether a sealed value's checksum matches."""
    return crc32(sealed, crc32(key)) == _RESIDUE and len(sealed) >= CRC_BYTES


def unsealed(keys: Sequence[bytes], sealed: list[bytes]) -> list[bytes] | None:
    """Return the values without checksums if all are `intact`, otherwise None. Avoids a Python call per record."""
    if set(map(crc32, sealed, map(crc32, keys))) != {_RESIDUE} or min(map(len, sealed)) < CRC_BYTES:
        return None
    return [each[:-CRC_BYTES] for each in sealed]


class PinnedState:
    """The records and metadata of one commit. Created by `StateStore.pin` and read by one thread."""

    def __init__(self, path: Path, txn: lmdb.Transaction, kv: "lmdb._Database", meta: "lmdb._Database") -> None:
        self.path = path
        self.records: int = txn.stat(kv)["entries"]
        self.began_s = time.monotonic()
        self._mutex = threading.Lock()  # held while reading and while releasing
        self._txn: lmdb.Transaction | None = txn
        self._lost = "the pin was released"
        with txn.cursor(meta) as cursor:
            self._meta = cast(list[Sealed], list(cursor.iternext()))
        self._cursor = txn.cursor(kv)
        self._more = self._cursor.first()

    @property
    def age_s(self) -> float:
        """Seconds since the pin was taken."""
        return time.monotonic() - self.began_s

    def meta(self) -> Mapping[str, bytes]:
        """Return the metadata, without the store's internal keys. Raises `StorageError` if a value is corrupt."""
        found: dict[str, bytes] = {}
        for name, sealed in self._meta:
            if not name.startswith(b"\0"):
                self._check(name, sealed)
                found[name.decode()] = sealed[:-CRC_BYTES]
        return found

    def chunks(self, size_bytes: int) -> Iterator[list[Sealed]]:
        """Yield all records in key order, in chunks of about ``size_bytes``.

        Raises `PinLost`, or `StorageError` for a record whose checksum is wrong.
        """
        chunk: list[Sealed] = []
        found_bytes = 0
        while turn := self._turn():
            for key, sealed in turn:
                self._check(key, sealed)
                found_bytes += len(key) + len(sealed)
            chunk += turn
            if found_bytes >= size_bytes:
                yield chunk
                chunk, found_bytes = [], 0
            time.sleep(PAUSE_S)
        if chunk:
            yield chunk

    def release(self, why: str) -> None:
        """End the read transaction, from any thread; idempotent."""
        with self._mutex:
            if self._txn is not None:
                self._lost = why
                self._cursor.close()
                self._txn.abort()
                self._txn = None

    def _turn(self) -> list[Sealed]:
        """Read the next small batch of records."""
        found: list[Sealed] = []
        with self._mutex:
            if self._txn is None:
                raise PinLost(
                    f"the pinned view of state store {self.path} was revoked after "
                    f"{format_duration(self.age_s)}: {self._lost}"
                )
            cursor, left_bytes = self._cursor, _PAUSE_BYTES
            while self._more and len(found) < RECORDS_PER_TURN and left_bytes > 0:
                item = cast(Sealed, cursor.item())
                found.append(item)
                left_bytes -= len(item[1])
                self._more = cursor.next()
        return found

    def _check(self, key: bytes, sealed: bytes) -> None:
        if not intact(key, sealed):
            raise CorruptState(self.path, f"the record {key!r} has a wrong checksum")
