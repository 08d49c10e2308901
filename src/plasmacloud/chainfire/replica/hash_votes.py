"""Majority voting on state digests, to identify corrupt members. This module is pure.

Every member sends its digests (`state.hash_command`) to the others, and each compares them independently. Only digests
of the same hash command are compared, so a member that was down, restarted or installed a snapshot misses a comparison
and is never blamed in it. If no majority agrees on a digest, no member is blamed, but a *dispute* is reported.
"""

import struct
from collections import Counter, deque
from collections.abc import Collection, Mapping
from typing import NamedTuple

from plasmacloud.chainfire.state.hash_command import HashId

_SCHEME = 1  # version of the digest algorithm; digests of other versions are ignored
_WORD = struct.Struct("<BBQI16sQI16s")
_NOWHERE = HashId(0, 0)
_KEPT = 8  # comparisons

NO_MEMBERS: frozenset[int] = frozenset()


class HashReport(NamedTuple):
    """A member's report: whether it knows its state to be corrupt, and its latest digests with their command IDs."""

    corrupt: bool = False
    summary_at: HashId = _NOWHERE
    summary: bytes = bytes(16)
    records_at: HashId = _NOWHERE
    records: bytes = bytes(16)

    def encode(self) -> bytes:
        return _WORD.pack(_SCHEME, self.corrupt, *self.summary_at, self.summary, *self.records_at, self.records)


def decode_report(data: bytes) -> HashReport | None:
    """Decode a hash report, or return None if it uses another digest scheme."""
    if len(data) != _WORD.size or data[0] != _SCHEME:
        return None
    _, corrupt, term, number, summary, records_term, records_number, records = _WORD.unpack(data)
    return HashReport(bool(corrupt), HashId(term, number), summary, HashId(records_term, records_number), records)


class Verdict(NamedTuple):
    """The result of a comparison: members that differ from the majority, or from each other if there is none."""

    corrupt: frozenset[int] = NO_MEMBERS
    disputed: frozenset[int] = NO_MEMBERS


def judge(digests: Mapping[int, bytes], voters: Collection[int]) -> Verdict | None:
    """Compare the digests of one hash command. Return None if they prove nothing yet."""
    votes = Counter(digests[voter] for voter in voters if voter in digests)
    if not votes:
        return None
    ((digest, count),) = votes.most_common(1)
    if 2 * count > len(voters):
        return Verdict(corrupt=frozenset(member for member, other in digests.items() if other != digest))
    return Verdict(disputed=frozenset(digests).intersection(voters)) if len(votes) > 1 else None


class HashVotes:
    """The recent hash reports of all members, and the resulting verdicts."""

    def __init__(self) -> None:
        self._digests: dict[tuple[str, HashId], dict[int, bytes]] = {}
        self._places: deque[tuple[str, HashId]] = deque()
        self._verdicts: dict[str, Verdict] = {}  # the latest conclusive comparison of each kind
        self._self_reported: set[int] = set()

    def record(self, member: int, word: HashReport, voters: Collection[int]) -> None:
        if word.corrupt:
            self._self_reported.add(member)
        elif member in self._self_reported:  # its data has been replaced
            self.forget(member)
        for kind, place, digest in (
            ("summary", word.summary_at, word.summary),
            ("records", word.records_at, word.records),
        ):
            if place != _NOWHERE:
                self._compare((kind, place), member, digest, voters)

    def _compare(self, at: tuple[str, HashId], member: int, digest: bytes, voters: Collection[int]) -> None:
        digests = self._digests.get(at)
        if digests is None:
            if len(self._places) == _KEPT:
                del self._digests[self._places.popleft()]
            self._places.append(at)
            digests = self._digests[at] = {}
        if digests.get(member) == digest:
            return
        digests[member] = digest
        if verdict := judge(digests, voters):
            self._verdicts[at[0]] = verdict

    def forget(self, member: int) -> None:
        """Discard the reports of a member that has left or was rebuilt."""
        self._self_reported.discard(member)
        for digests in self._digests.values():
            digests.pop(member, None)
        self._verdicts = {
            kind: Verdict(verdict.corrupt - {member}, NO_MEMBERS if member in verdict.disputed else verdict.disputed)
            for kind, verdict in self._verdicts.items()
        }

    @property
    def corrupt(self) -> frozenset[int]:
        """The members whose state is known to be corrupt."""
        return frozenset(self._self_reported).union(*(verdict.corrupt for verdict in self._verdicts.values()))

    @property
    def disputed(self) -> frozenset[int]:
        """The members whose states differ while no majority decides which is correct."""
        return NO_MEMBERS.union(*(verdict.disputed for verdict in self._verdicts.values())) - self.corrupt
