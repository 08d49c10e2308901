"""Decides what a copy of a chunk should contain, given the other copies. This is pure.

A copy is overwritten for one of three reasons only:

1. It differs from *its own* checksum, and data is available that matches this checksum. Any copy may supply that data,
   even an outdated replica.
2. Some of its blocks are unreadable, and the witnesses that can read them agree.
3. It is outvoted by a majority of the witnesses.

A *witness* is an up-to-date copy that does not contradict its own checksum. One copy's checksum never condemns another
copy, because it may have been computed from data that was already damaged.
"""

import collections
import itertools
from collections.abc import Iterator, Sequence

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.shared.chunks import digest


class ChunkCopy(msgspec.Struct, frozen=True):
    """One server's copy of a chunk, in which an unreadable block is None."""

    blocks: list[bytes | None]
    checksum: bytes | None = None
    is_current: bool = True
    """Whether the copy has received every acknowledged write."""
    is_continuous: bool = False
    """Whether its server has been running since it was identical, so that its files cannot have been put back."""

    @property
    def data(self) -> bytes | None:
        """The content, or None if any block is unreadable."""
        return _join(self.blocks)

    @property
    def problem(self) -> Problem | None:
        """The damage that is evident without another copy."""
        if (data := self.data) is None:
            return Problem.UNREADABLE
        return None if self.checksum in (None, digest(data)) else Problem.CHECKSUM


def correct_content(copy: ChunkCopy, others: Sequence[ChunkCopy]) -> bytes | None:
    """Return what ``copy`` should contain, or None if that cannot be determined."""
    copies = [copy, *(other for other in others if len(other.blocks) == len(copy.blocks))]
    witnesses = [each for each in copies if each.is_current and each.problem is not Problem.CHECKSUM]
    if copy.problem is None:
        votes = collections.Counter(data for each in witnesses if (data := each.data) is not None)
        return next((data for data, count in votes.items() if 2 * count > votes.total()), None)
    for candidate in _combinations(copies):
        if digest(candidate) == copy.checksum:
            return candidate
    if copy.problem is Problem.CHECKSUM:
        return None
    if copy.checksum is not None:  # Some readable block is wrong, or this checksum is. Only a verified copy can tell.
        witnesses = [each for each in witnesses if each.checksum is not None and each.problem is None]
    return _join([block or _unanimous(witnesses, index) for index, block in enumerate(copy.blocks)])


def _combinations(copies: Sequence[ChunkCopy]) -> Iterator[bytes]:
    """Yield each copy with its unreadable blocks taken from the others."""
    for order in itertools.permutations(copies):
        alternatives = zip(*(each.blocks for each in order), strict=True)
        if (data := _join([next(filter(None, blocks), None) for blocks in alternatives])) is not None:
            yield data


def _unanimous(witnesses: Sequence[ChunkCopy], index: int) -> bytes | None:
    versions = {each.blocks[index] for each in witnesses} - {None}
    return versions.pop() if len(versions) == 1 else None


def _join(blocks: Sequence[bytes | None]) -> bytes | None:
    return None if None in blocks else b"".join(filter(None, blocks))
