"""Decides what a copy of a chunk should contain, given the other copies. This is pure.

A snapshot or an image is overwritten for one of three reasons only:

1. It differs from *its own* checksum, and data is available that matches this checksum. Any copy may supply that data,
   even an outdated replica.
2. Some of its blocks are unreadable, and the witnesses that can read them agree.
3. It is outvoted by a majority of the witnesses.

A *witness* is an up-to-date copy that does not contradict its own checksum. One copy's checksum never condemns another
copy, because it may have been computed from data that was already damaged.
"""

import collections
import itertools
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.files.block_crcs import BLOCK_BYTES, CONFLICT_CRC, ZERO_CRC, block_crcs, split
from plasmacloud.vmc.storage.builtin.files.checksum_file import matches
from plasmacloud.vmc.storage.builtin.files.damage_log import Doubt


class Trust(IntEnum):
    """What a volume's own checksums say about a block. See `volume_checksums`."""

    VERIFIED = 0
    UNKNOWN = 1
    DOUBTFUL = 2
    DAMAGED = 3
    UNREADABLE = 4


class ChunkCopy(msgspec.Struct, frozen=True):
    """One server's copy of a chunk, in which an unreadable block is None."""

    blocks: list[bytes | None]
    checksum: bytes | None = None
    is_current: bool = True
    """Whether the copy has received every acknowledged write."""
    has_flushed: bool = False
    """Whether it has at least every flushed write."""
    crcs: list[bytes | None] = []
    trust: list[Trust] = []
    """The stored CRC of each block of a volume, and its comparison with the block. Release 0.4.0 sends neither."""
    witness: str | None = None
    """The replica's server, if the replica still has all writes that were flushed while it was in sync."""

    def trust_in(self, index: int) -> Trust:
        if self.blocks[index] is None:
            return Trust.DAMAGED if self.trust[index : index + 1] == [Trust.DAMAGED] else Trust.UNREADABLE
        trust = self.trust[index] if self.trust else Trust.UNKNOWN
        if trust is Trust.UNKNOWN and self.checksum is not None and (data := self.data) is not None:
            return Trust.VERIFIED if matches(data, self.checksum) else Trust.DAMAGED
        return trust

    @property
    def data(self) -> bytes | None:
        """The content, or None if any block is unreadable."""
        return _join(self.blocks)

    @property
    def problem(self) -> Problem | None:
        """The damage that is evident without another copy."""
        if (data := self.data) is None:
            return Problem.UNREADABLE
        return None if self.checksum is None or matches(data, self.checksum) else Problem.CHECKSUM


def correct_content(copy: ChunkCopy, others: Sequence[ChunkCopy]) -> bytes | None:
    """Return what ``copy`` should contain, or None if that cannot be determined."""
    copies = [copy, *(other for other in others if len(other.blocks) == len(copy.blocks))]
    witnesses = [each for each in copies if each.is_current and each.problem is not Problem.CHECKSUM]
    if copy.problem is None:
        votes = collections.Counter(data for each in witnesses if (data := each.data) is not None)
        return next((data for data, count in votes.items() if 2 * count > votes.total()), None)
    for candidate in _combinations(copies):
        if matches(candidate, copy.checksum):
            return candidate
    if copy.problem is Problem.CHECKSUM:
        return None
    if copy.checksum is not None:  # Some readable block is wrong, or this checksum is. Only a verified copy can tell.
        witnesses = [each for each in witnesses if each.checksum is not None and each.problem is None]
    return _join([block or _unanimous(witnesses, index) for index, block in enumerate(copy.blocks)])


def correct_blocks(copy: ChunkCopy, others: Sequence[ChunkCopy], doubts: Mapping[int, Doubt]) -> list[bytes | None]:
    """Return what each block of a volume's chunk should contain, or None for one that is lost.

    A block is replaced only if it is unreadable or contradicts its own checksum, and then by the first of:

    1. A block with the expected CRC. A stale CRC may describe data that a flushed write has replaced, so for a doubtful
       block only a replica that was in sync at the crash qualifies. For a bad block, any other replica is the last
       resort, except that its zeros never qualify, because they match any hole in the checksum file.
    2. A current replica's block that matches its own CRC. It has every acknowledged write, so it is a legal result.
       So is the verified block of a witness in ``doubts``, if the crash has lost the unflushed writes anyway.
    3. If there is no CRC to go by, the block on which all current replicas agree.

    A doubtful block without such a replacement stays. Only the operator chooses between copies that differ.
    """
    others = [other for other in others if len(other.blocks) == len(copy.blocks)]
    if copy.checksum is not None and copy.problem is not None and (whole := correct_content(copy, others)):
        return [*split(whole, BLOCK_BYTES)]
    return [_correct_block(copy, others, index, doubts.get(index, Doubt())) for index in range(len(copy.blocks))]


def _correct_block(copy: ChunkCopy, others: Sequence[ChunkCopy], index: int, doubt: Doubt) -> bytes | None:
    if (trust := copy.trust_in(index)) <= Trust.UNKNOWN:
        return copy.blocks[index]
    crc = copy.crcs[index] if copy.crcs else None
    if crc == CONFLICT_CRC:
        return None
    matching = [each for each in others if (block := each.blocks[index]) and block_crcs(block) == crc]
    current = [each for each in others if each.is_current and each.trust_in(index) < Trust.DAMAGED]
    sources = [each for each in matching if each.is_current or each.has_flushed]
    sources += [each for each in current if each.trust_in(index) is Trust.VERIFIED]
    if trust is Trust.DOUBTFUL:
        witnesses = [each for each in others if each.witness in doubt.witnesses]
        sources = [each for each in sources if each.blocks[index] != copy.blocks[index]]  # These may be its copies.
        sources += [each for each in witnesses if each in matching]
        sources += [each for each in witnesses if doubt.has_rebooted and each.trust_in(index) is Trust.VERIFIED]
        sources.append(copy)
    elif crc != ZERO_CRC:
        sources += matching
    if sources:
        return sources[0].blocks[index]
    return _unanimous(current, index) if crc is None and trust is Trust.UNREADABLE else None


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
