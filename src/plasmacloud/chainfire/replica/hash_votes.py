"""Whose state is right: that of a majority of the voters. Pure.

Every member tells the others what it has noted (`state.noted_state`), and each of them judges for itself. Only what was
noted at the same command is compared, so who was away, restarted or began anew with a snapshot is missing in one
comparison, and never accused in it. Without a majority for one state nobody is accused either, but that there is a
*dispute* is known.
"""

import struct
from collections import Counter, deque
from collections.abc import Collection, Mapping
from typing import NamedTuple

from plasmacloud.chainfire.state.hash_command import Place

_SCHEME = 1  # how digests are made; those of another one cannot be compared
_WORD = struct.Struct("<BBQI16sQI16s")
_NOWHERE = Place(0, 0)
_KEPT = 8  # comparisons

NOBODY: frozenset[int] = frozenset()


class Word(NamedTuple):
    """What a member says of its state: whether it knows it to be corrupt, and its newest digests with their places."""

    corrupt: bool = False
    summary_at: Place = _NOWHERE
    summary: bytes = bytes(16)
    records_at: Place = _NOWHERE
    records: bytes = bytes(16)

    def encode(self) -> bytes:
        """For the others."""
        return _WORD.pack(_SCHEME, self.corrupt, *self.summary_at, self.summary, *self.records_at, self.records)


def decode_word(data: bytes) -> Word | None:
    """None: it comes from a program that compares something else."""
    if len(data) != _WORD.size or data[0] != _SCHEME:
        return None
    _, corrupt, term, number, summary, records_term, records_number, records = _WORD.unpack(data)
    return Word(bool(corrupt), Place(term, number), summary, Place(records_term, records_number), records)


class Verdict(NamedTuple):
    """``corrupt``: who differs from a majority. ``disputed``: who differs from each other while there is none."""

    corrupt: frozenset[int] = NOBODY
    disputed: frozenset[int] = NOBODY


def judge(digests: Mapping[int, bytes], voters: Collection[int]) -> Verdict | None:
    """What members have noted at one place; None: that proves nothing yet."""
    votes = Counter(digests[voter] for voter in voters if voter in digests)
    if not votes:
        return None
    ((digest, count),) = votes.most_common(1)
    if 2 * count > len(voters):
        return Verdict(corrupt=frozenset(member for member, other in digests.items() if other != digest))
    return Verdict(disputed=frozenset(digests).intersection(voters)) if len(votes) > 1 else None


class StateVotes:
    """Everything that the members have said, as far as it matters."""

    def __init__(self) -> None:
        self._digests: dict[tuple[str, Place], dict[int, bytes]] = {}
        self._places: deque[tuple[str, Place]] = deque()
        self._verdicts: dict[str, Verdict] = {}  # of the newest comparison of each kind that proved something
        self._confessed: set[int] = set()

    def heard(self, member: int, word: Word, voters: Collection[int]) -> None:
        """A member, be it this one, says something of its state."""
        if word.corrupt:
            self._confessed.add(member)
        elif member in self._confessed:  # its data has been replaced
            self.forget(member)
        for kind, place, digest in (
            ("summary", word.summary_at, word.summary),
            ("records", word.records_at, word.records),
        ):
            if place != _NOWHERE:
                self._compare((kind, place), member, digest, voters)

    def _compare(self, at: tuple[str, Place], member: int, digest: bytes, voters: Collection[int]) -> None:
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
        """What it had is gone: it has left, or begins anew with the data of the others."""
        self._confessed.discard(member)
        for digests in self._digests.values():
            digests.pop(member, None)
        self._verdicts = {
            kind: Verdict(verdict.corrupt - {member}, NOBODY if member in verdict.disputed else verdict.disputed)
            for kind, verdict in self._verdicts.items()
        }

    @property
    def corrupt(self) -> frozenset[int]:
        """Whose state is known to be wrong."""
        return frozenset(self._confessed).union(*(verdict.corrupt for verdict in self._verdicts.values()))

    @property
    def disputed(self) -> frozenset[int]:
        """Who differs, while nobody knows whose state is wrong."""
        return NOBODY.union(*(verdict.disputed for verdict in self._verdicts.values())) - self.corrupt
