"""The in-memory log of a Raft group, and its recovery from a checkpoint and the store's write-ahead log."""

from collections.abc import Iterable

import msgspec

from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.entry import Entry, HardState
from plasmacloud.raft_storage.entry_codec import decode_entry


class GroupWrite(msgspec.Struct, frozen=True, array_like=True):
    """The Raft state that one replica persists in a turn. A write-ahead log record is a list of these."""

    member: int
    hard_state: HardState | None
    entries: list[bytes]


class GroupState(msgspec.Struct, kw_only=True):
    """The Raft state in a checkpoint. It covers all write-ahead log records up to ``sequence``.

    ``tail`` holds the entries after ``applied``. ``version`` is the placement version that ``conf`` came from.
    """

    sequence: int
    applied: int = 0
    applied_term: int = 0
    conf: bytes = ConfState().encode()
    version: int = 0
    hard_state: HardState = HardState()
    tail: list[bytes] = []

    def replay(self, sequence: int, write: GroupWrite) -> None:
        """Apply a write from the write-ahead log. Writes must be replayed in log order."""
        if sequence > self.sequence:
            self.hard_state = write.hard_state or self.hard_state
            if write.entries:
                self.tail[decode_entry(write.entries[0])[0].index - self.applied - 1 :] = write.entries


def first_state(member: int, founders: Iterable[int], sequence: int) -> GroupState:
    """Return a new replica's initial state.

    Founding members start after an entry that is in no log, so a later member must fetch a checkpoint, which also gives
    it the membership.
    """
    conf = ConfState(voters=frozenset(founders))
    if member not in conf.voters:
        return GroupState(sequence=sequence)
    return GroupState(
        sequence=sequence, applied=1, applied_term=1, conf=conf.encode(), version=1, hard_state=HardState(1, 0, 1)
    )


class GroupLog:
    """An in-memory `StableLog`."""

    def __init__(self, state: GroupState) -> None:
        self._before, self._before_term = state.applied, state.applied_term
        self._entries = [decode_entry(record)[0] for record in state.tail]

    def first_index(self) -> int:
        return self._before + 1

    def last_index(self) -> int:
        return self._before + len(self._entries)

    def term(self, index: int) -> int:
        return self._before_term if index == self._before else self._entries[index - self._before - 1].term

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        found: list[Entry] = []
        for at in range(lo - self._before - 1, hi - self._before - 1):
            max_bytes -= self._entries[at].size_bytes
            if found and max_bytes < 0:
                break
            found.append(self._entries[at])
        return found

    def append(self, entries: list[Entry]) -> None:
        """Append entries, replacing any existing entries from their first index on."""
        if entries:
            self._entries[entries[0].index - self._before - 1 :] = entries

    def trim(self, index: int, keep_bytes: int) -> None:
        """Discard entries up to ``index``, but keep about ``keep_bytes`` of the most recent ones."""
        while (
            index > self._before and (keep_bytes := keep_bytes - self._entries[index - self._before - 1].size_bytes) > 0
        ):
            index -= 1
        if index > self._before:
            self._before_term = self.term(index)
            del self._entries[: index - self._before]
            self._before = index
