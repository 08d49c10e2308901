"""A hash of everything a client could read at or before a revision, computed in slices.

It covers each record (key, value, create and mod revision, version, lease) and its place in the history, and is equal
on all members at the same revision and compact revision, however far each one's physical compaction is. Like a long
range it reads at a fixed revision while writes continue between its slices.
"""

import hashlib
from typing import TYPE_CHECKING

from plasmacloud.chainfire.mvcc.errors import COMPACTED, FUTURE_REVISION
from plasmacloud.chainfire.mvcc.key_index import bound, take
from plasmacloud.chainfire.mvcc.records import is_tombstone

if TYPE_CHECKING:
    from plasmacloud.chainfire.mvcc.store import MvccStore

SLICE_KEYS = 500
_CHUNK_KEYS = 50
_SLICE_BYTES = 1 << 20


class StateHash:
    """An incremental hash computation. Call `step` until it returns True, or `close` to abandon it."""

    def __init__(self, store: "MvccStore", revision: int = 0) -> None:
        """Start hashing at ``revision`` (0 for the latest). Raises `RpcRefusal` if it cannot be read."""
        self.revision = revision or store.revision
        self.compact_revision = store.compact_revision
        if self.revision > store.revision:
            raise FUTURE_REVISION()
        if self.revision < self.compact_revision:
            raise COMPACTED()
        self._store = store
        self._upper, self._lower = bound(self.revision), bound(self.compact_revision)
        self._digest = hashlib.blake2b(digest_size=16)
        self._digest.update(b"%d %d" % (self.revision, self.compact_revision))
        self._after: bytes | None = None
        self._pinned = True
        store.pin(self.compact_revision)  # keep a later compaction from removing records

    def step(self, max_keys: int = SLICE_KEYS) -> bool:
        """Hash the next keys, fewer if they are large, and return whether the hash is complete."""
        assert self._pinned, "the hash is closed"
        read_bytes = 0
        while max_keys > 0 and read_bytes < _SLICE_BYTES:
            wanted = min(_CHUNK_KEYS, max_keys)
            max_keys -= wanted
            keys = take(self._store.index.known(b"", b"", after=self._after), wanted)
            read_bytes += self._add(keys)
            if len(keys) < wanted:
                self.close()
                return True
            self._after = keys[-1]
        return False

    def _add(self, keys: list[bytes]) -> int:
        """Hash all readable versions of these keys and return the number of bytes hashed."""
        index, upper, lower = self._store.index, self._upper, self._lower
        found: list[bytes] = []
        for key in keys:
            newest = index.newest(key)
            if newest is not None and newest < upper and key not in index.history:
                found.append(newest)  # most keys have one version
                continue
            ids = [identity for identity in index.ids(key) if identity < upper]
            old = [identity for identity in ids if identity < lower]
            if old and not is_tombstone(old[-1]):
                found.append(old[-1])
            found += ids[len(old) :]
        records = self._store.records.get_many(found)
        data = b"".join([part for pair in zip(found, records, strict=True) for part in pair])
        self._digest.update(data)
        return len(data)

    def digest(self) -> bytes:
        """Return the 16-byte hash."""
        assert not self._pinned, "the hash is not complete"
        return self._digest.digest()

    def close(self) -> None:
        """Unpin the history. An incomplete hash is discarded."""
        if self._pinned:
            self._pinned = False
            self._store.unpin(self.compact_revision)
