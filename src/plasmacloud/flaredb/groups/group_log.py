"""A group's log: in memory, and how it comes back from its checkpoint and the store's write-ahead log."""

from collections.abc import Iterable

import msgspec

from plasmacloud.raft.membership import ConfState
from plasmacloud.storage.entry import Entry, HardState
from plasmacloud.storage.entry_codec import decode_entry


class GroupWrite(msgspec.Struct, frozen=True, array_like=True):
    """What one replica gives to the disk. A record of the write-ahead log is a list of them."""

    member: int
    hard_state: HardState | None
    entries: list[bytes]


class GroupState(msgspec.Struct, kw_only=True):
    """All of Raft in a checkpoint: it needs no record of the write-ahead log up to ``sequence``.

    ``tail``: the entries behind ``applied``. ``version``: of the wish that ``conf`` has come from.
    """

    sequence: int
    applied: int = 0
    applied_term: int = 0
    conf: bytes = ConfState().encode()
    version: int = 0
    hard_state: HardState = HardState()
    tail: list[bytes] = []

    def replay(self, sequence: int, write: GroupWrite) -> None:
        """In the order of the write-ahead log."""
        if sequence > self.sequence:
            self.hard_state = write.hard_state or self.hard_state
            if write.entries:
                self.tail[decode_entry(write.entries[0])[0].index - self.applied - 1 :] = write.entries


def first_state(member: int, founders: Iterable[int], sequence: int) -> GroupState:
    """Founders begin behind an entry that no log has: so whoever comes later gets a checkpoint, and the members."""
    conf = ConfState(voters=frozenset(founders))
    if member not in conf.voters:
        return GroupState(sequence=sequence)
    return GroupState(
        sequence=sequence, applied=1, applied_term=1, conf=conf.encode(), version=1, hard_state=HardState(1, 0, 1)
    )


class GroupLog:
    """A `StableLog`."""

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
        """They replace all from their first index on."""
        if entries:
            self._entries[entries[0].index - self._before - 1 :] = entries

    def trim(self, index: int, keep_bytes: int) -> None:
        """Forget entries up to this one, but for the last so many bytes."""
        while (
            index > self._before and (keep_bytes := keep_bytes - self._entries[index - self._before - 1].size_bytes) > 0
        ):
            index -= 1
        if index > self._before:
            self._before_term = self.term(index)
            del self._entries[: index - self._before]
            self._before = index
