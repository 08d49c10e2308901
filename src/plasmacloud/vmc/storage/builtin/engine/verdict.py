"""Decides what a copy of a chunk should contain, given the other copies. This is pure."""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final

import msgspec

from plasmacloud.vmc.storage.builtin.files.damage_log import Doubt
from plasmacloud.vmc.storage.builtin.files.provenance import FLIPPED_BITS
from plasmacloud.vmc.storage.shared.block_crcs import CONFLICT_CRC, CRC_BYTES, ZERO_CRC, block_crcs, split

SECTOR_BYTES: Final = 512


class Trust(IntEnum):
    """What a volume's own checksums say about a block. See `volume_checksums`."""

    VERIFIED = 0
    DOUBTFUL = 2
    DAMAGED = 3
    UNREADABLE = 4


class ChunkCopy(msgspec.Struct, frozen=True):
    """One server's copy of a chunk, in which an unreadable block is None."""

    blocks: list[bytes | None]
    is_current: bool = True
    """Whether the copy has received every acknowledged write."""
    has_flushed: bool = False
    """Whether the copy has at least every flushed write."""
    crcs: list[bytes | None] = []
    trust: list[Trust] = []
    """The stored CRC of each block of a volume, and its comparison with the block."""
    is_partial: bool = False
    """Whether a resync is overwriting an otherwise sound replica, so that its zeros may be holes."""
    witness: str | None = None
    """The replica's server, if the replica still has all writes that were flushed while it was in sync."""
    position: tuple[bytes, list[int]] | None = None
    """The replica's last durable sync point, and its checkpoints."""

    def trust_in(self, index: int) -> Trust:
        if self.blocks[index] is None:
            return Trust.DAMAGED if self.trust[index] is Trust.DAMAGED else Trust.UNREADABLE
        return self.trust[index]


def is_original(intact: bytes, damaged: bytes | None) -> bool:
    """Return whether a block with the expected CRC is close enough to a damaged one to be the same version.

    All versions of a block that ends in its own CRC32C have the same CRC, so the CRC alone does not prove that. Such
    versions differ in at least four bits, and in their last four bytes.
    """
    if damaged is None or len(damaged) != len(intact):
        return False
    difference = int.from_bytes(intact) ^ int.from_bytes(damaged)
    sectors = sum(map(any, split(difference.to_bytes(len(intact)), SECTOR_BYTES)))
    return difference.bit_count() <= FLIPPED_BITS or (sectors == 1 and intact[-CRC_BYTES:] == damaged[-CRC_BYTES:])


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
    return [_correct_block(copy, others, index, doubts.get(index, Doubt())) for index in range(len(copy.blocks))]


def _correct_block(copy: ChunkCopy, others: Sequence[ChunkCopy], index: int, doubt: Doubt) -> bytes | None:
    if (trust := copy.trust_in(index)) is Trust.VERIFIED:
        return copy.blocks[index]
    crc = copy.crcs[index]
    if crc == CONFLICT_CRC:
        return None
    matching = [each for each in others if (block := each.blocks[index]) and block_crcs(block) == crc]
    matching = [each for each in matching if each.crcs[index : index + 1] != [CONFLICT_CRC]]
    current = [each for each in others if each.is_current and each.trust_in(index) < Trust.DAMAGED]
    matching.sort(key=lambda each: not each.is_current)
    sources = [each for each in matching if each.is_current or each.has_flushed]
    sources += [each for each in current if each.trust_in(index) is Trust.VERIFIED]
    if trust is Trust.DOUBTFUL:
        witnesses = [each for each in others if each.witness in doubt.witnesses]
        witnesses = [each for each in witnesses if not each.is_partial or any(each.blocks[index] or b"")]
        sources = [each for each in sources if each.blocks[index] != copy.blocks[index]]  # These may be its copies.
        sources += [each for each in witnesses if each in matching]
        sources += [each for each in witnesses if doubt.has_rebooted and each.trust_in(index) is Trust.VERIFIED]
        sources.append(copy)
    elif crc != ZERO_CRC:
        sources += matching
    if sources:
        return sources[0].blocks[index]
    return _unanimous(current, index) if crc is None and trust is Trust.UNREADABLE else None


def best_versions(copies: Sequence[ChunkCopy], provenances: Sequence[int]) -> list[bytes | None]:
    """Return the version of each block that the identical replicas with the best provenance have verified, if any."""
    best = [copy for copy, provenance in zip(copies, provenances, strict=True) if provenance == min(provenances)]
    return [
        _unanimous([copy for copy in best if copy.trust_in(index) is Trust.VERIFIED], index)
        for index in range(len(copies[0].blocks))
    ]


def _unanimous(witnesses: Sequence[ChunkCopy], index: int) -> bytes | None:
    versions = {each.blocks[index] for each in witnesses} - {None}
    return versions.pop() if len(versions) == 1 else None
