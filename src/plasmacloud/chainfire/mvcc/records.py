"""Memtables that hold applied records until a checkpoint has written them to disk.

A *record* is the encoded ``mvccpb.KeyValue`` of one change, under a *record id*: main revision (8 bytes, big endian),
then twice the sub revision, plus one for a tombstone (4 bytes). Ids therefore sort in the order of the changes, which
is also the order in which they are written: good for a B+tree.

New records gather in a memtable. A checkpoint freezes it and starts a second one, so that a worker thread can commit
the first while writes continue; reads look through both and then into the store. Everything is dicts and bytes, which
the cyclic garbage collector does not traverse.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol, cast

from plasmacloud.base.errors import StorageError

RECORD_ID = struct.Struct(">QI")
RECORD_ID_BYTES = RECORD_ID.size
RECORD_BYTES = 100
"""The overhead of a record: its index entry, its ID and its share of a disk page."""
_MAIN_BYTES = 8
_FOLLOWING_BYTES = 256 * 1024
_LAST_SUB = 0xFFFF_FFFD  # with room for the two ids that could follow it


class RecordStore(Protocol):
    """Durable records. Reads happen on the thread of the state machine, also while a commit runs on another."""

    def get(self, key: bytes, /) -> bytes | None: ...

    def get_many(self, keys: Sequence[bytes], /) -> Sequence[bytes | None]:
        """Return the values in the order of the keys."""

    def scan(self, start: bytes = b"", end: bytes | None = None, /) -> Iterator[tuple[bytes, bytes]]:
        """Iterate in key order over all pairs with start <= key < end."""

    def meta(self, name: str, /) -> bytes | None:
        """Return a metadata value of the last checkpoint."""


class RecordMissing(StorageError):
    """A record is in the index but not in the store, so the data directory is damaged."""


def record_id(main: int, sub: int, tombstone: bool) -> bytes:
    """Return the ID of change ``sub`` of revision ``main``."""
    return RECORD_ID.pack(main, sub << 1 | tombstone)


def is_tombstone(identity: bytes) -> bool:
    return bool(identity[RECORD_ID_BYTES - 1] & 1)


def end_of(revision: int) -> bytes:
    """Return an ID after all changes of a revision and before those of the next."""
    return RECORD_ID.pack(revision, _LAST_SUB)


class Records:
    """Two memtable generations over a `RecordStore`."""

    __slots__ = ("_base", "_deletes", "_frozen", "_gone_bytes", "_gone_count", "active", "active_bytes", "kept_before")

    def __init__(self, base: RecordStore) -> None:
        self._base = base
        self.active: dict[bytes, bytes] = {}
        self.active_bytes = 0  # size of the active memtable; triggers checkpoints
        self._frozen: dict[bytes, bytes] | None = None
        self._deletes: list[bytes] = []
        self._gone_count = 0  # records that have left an active memtable
        self._gone_bytes = 0
        self.kept_before = 0
        """The number of records in the store at startup, minus those dropped since."""

    @property
    def kept_count(self) -> int:
        """The number of records that a reader can reach."""
        return self.kept_before + self.added_count

    @property
    def added_count(self) -> int:
        """The number of records added since startup."""
        return self._gone_count + len(self.active)

    @property
    def added_bytes(self) -> int:
        """The total size of the records added since startup."""
        return self._gone_bytes + self.active_bytes

    @property
    def has_dropped(self) -> bool:
        """Whether the next checkpoint removes something from the store."""
        return bool(self._deletes)

    def add(self, identity: bytes, record: bytes) -> None:
        """Add a record to the active memtable."""
        self.active[identity] = record
        self.active_bytes += len(record)

    def get(self, identity: bytes) -> bytes:
        """Return a record. Raises `RecordMissing` if it is not stored."""
        record = self.active.get(identity)
        if record is None and self._frozen is not None:
            record = self._frozen.get(identity)
        if record is None:
            record = self._base.get(identity)
            if record is None:
                raise _missing(identity)
        return record

    def get_many(self, identities: list[bytes]) -> list[bytes]:
        """Return the records in the order of the IDs. Raises `RecordMissing` if one is not stored."""
        found = list(map(self.active.get, identities))  # no record is empty, so truth means found
        if all(found):
            return cast(list[bytes], found)
        if self._frozen is None and not any(found) and all(saved := self._base.get_many(identities)):
            return cast(list[bytes], list(saved))
        if self._frozen is not None:
            frozen = self._frozen.get
            found = [record or frozen(identity) for identity, record in zip(identities, found, strict=True)]
        wanted = [identity for identity, record in zip(identities, found, strict=True) if not record]
        if wanted:
            stored = iter(self._base.get_many(wanted))
            found = [record or next(stored) for record in found]
            if not all(found):
                raise _missing(next(i for i, record in zip(identities, found, strict=True) if not record))
        return cast(list[bytes], found)

    def has_revision(self, main: int) -> bool:
        """Return whether the first change of a revision is stored."""
        frozen = self._frozen or {}
        ids = record_id(main, 0, False), record_id(main, 0, True)
        return any(each in self.active or each in frozen or self._base.get(each) is not None for each in ids)

    def following(self, after: bytes, before: bytes, most: int) -> tuple[list[tuple[bytes, bytes]], bool]:
        """Return the next changes with ``after`` < ID < ``before``, and whether no more remain.

        The list has at most ``most`` changes, fewer if they are large, and is empty only if none remain. Do not use
        this for compacted revisions, which lack some changes. Raises `RecordMissing` if a revision has no record.
        """
        found: list[tuple[bytes, bytes]] = []
        left_bytes = _FOLLOWING_BYTES
        change = self._next_in_memory(after)
        if change is None or not self._is_next(after, change[0]):
            for identity, record in self._base.scan(_next_id(after), before):
                found.append((identity, record))
                left_bytes -= len(record)
                if len(found) >= most or left_bytes <= 0:
                    return found, False
            after = found[-1][0] if found else after
            change = self._next_in_memory(after)
        while change is not None and change[0] < before:
            found.append(change)
            left_bytes -= len(change[1])
            if len(found) >= most or left_bytes <= 0:
                return found, False
            after = change[0]
            change = self._next_in_memory(after)
        if after[:_MAIN_BYTES] != before[:_MAIN_BYTES]:  # each revision has changes
            raise _missing(_next_id(after))
        return found, True

    def _next_in_memory(self, identity: bytes) -> tuple[bytes, bytes] | None:
        """Return the next change if it is in memory: the next of the same revision, or the first of the next."""
        main, sub = RECORD_ID.unpack(identity)
        active, frozen = self.active, self._frozen
        sub = (sub | 1) + 1
        for choice in range(4):
            candidate = RECORD_ID.pack(main, sub + choice) if choice < 2 else RECORD_ID.pack(main + 1, choice - 2)
            record = active.get(candidate)
            if record is None and frozen is not None:
                record = frozen.get(candidate)
            if record is not None:
                return candidate, record
        return None

    def _is_next(self, after: bytes, identity: bytes) -> bool:
        """Return whether no record that is only on disk lies between a change and the next one in memory.

        A revision is in memory either completely or not at all.
        """
        if after[:_MAIN_BYTES] == identity[:_MAIN_BYTES] or RECORD_ID.unpack(after)[1] == _LAST_SUB:
            return True
        return after in self.active or (self._frozen is not None and after in self._frozen)

    def stored(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the records on disk in ID order, excluding those in the memtables."""
        return self._base.scan()

    def drop(self, identities: Iterable[bytes]) -> None:
        """Forget records that no reader can reach any more."""
        active = self.active
        for identity in identities:
            self.kept_before -= 1
            record = active.pop(identity, None)
            if record is None:
                self._deletes.append(identity)  # it is, or is about to be, in the store
            else:
                self.active_bytes -= len(record)
                self._gone_bytes += len(record)
                self._gone_count += 1

    def freeze(self) -> tuple[dict[bytes, bytes], list[bytes]]:
        """Start a new memtable and return the puts and deletes to commit, which no longer change."""
        assert self._frozen is None, "the previous checkpoint is still being committed"
        frozen, deletes = self.active, self._deletes
        self._frozen = frozen
        self._gone_count += len(frozen)
        self._gone_bytes += self.active_bytes
        self.active, self._deletes, self.active_bytes = {}, [], 0
        return frozen, deletes

    def commit_done(self) -> None:
        """Release the frozen memtable once it has been committed."""
        assert self._frozen is not None, "no checkpoint is being committed"
        self._frozen = None


def _next_id(identity: bytes) -> bytes:
    """Return the smallest ID greater than the given one."""
    return (int.from_bytes(identity, "big") + 1).to_bytes(RECORD_ID_BYTES, "big")


def _missing(identity: bytes) -> RecordMissing:
    main, sub = RECORD_ID.unpack(identity)
    return RecordMissing(
        f"revision {main}.{sub >> 1} is in the index but not in the store",
        hint="stop the member, remove its data directory and let it join again from the others",
    )
