"""Repairs a chunk of a volume from its other replicas, by the rules of `verdict`.

The caller holds the disk's write lock. So all copies are read at the same point in the stream of writes, and a repair
cannot undo a guest's write. A replaced primary can neither read nor repair another replica, because its links are cut.
"""

import contextlib
import errno
import functools
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy, Trust, correct_blocks
from plasmacloud.vmc.storage.builtin.engine.volume import Fault, Volume, lost_data
from plasmacloud.vmc.storage.builtin.files.block_crcs import BLOCK_BYTES, CHUNK_BLOCKS, block_crcs
from plasmacloud.vmc.storage.builtin.files.damage_log import CONFLICT
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_CHUNKS
from plasmacloud.vmc.storage.shared.nbd import wire

_ANSWER_S: Final = 10.0
"""The longest that a guest's writes wait for the secondaries' copies of a chunk."""


def recover_chunk(volume: Volume, links: Sequence[Link], chunk: int) -> list[bytes | None]:
    """Repair the local copy of a chunk, and return its blocks, with None for each lost one. Raises ``OSError``."""
    local = _read_local(volume, chunk)
    worst = max(map(local.trust_in, range(len(local.blocks))), default=Trust.VERIFIED)
    remote = _read_secondaries(volume, links, chunk, cached=True) if worst > Trust.UNKNOWN else {}
    blocks = correct_blocks(local, list(remote.values()))
    if Trust.DOUBTFUL in local.trust and (silent := [link for link in links if link.strict and link not in remote]):
        for link in silent:  # It may have the better block, so it must not receive this one, and the doubt remains.
            link.fail("it does not answer a query")
        volume.checksums.flag(volume.checksums.uncertain, chunk * CHUNK_BYTES, 1)
        return blocks
    known = [volume.damage.blocks.get(chunk * CHUNK_BLOCKS + index) for index in range(len(blocks))]
    _apply_locally(volume, chunk, local, blocks, [each == CONFLICT for each in known])
    is_unreadable = any(new is None and old is None for new, old in zip(blocks, local.blocks, strict=True))
    if is_unreadable and any(link.strict and not (link in remote and remote[link].is_current) for link in links):
        volume.on_fault(Fault.READ, lost_data(chunk * CHUNK_BYTES))  # That secondary may serve it after a takeover.
    return blocks


def reconcile_chunk(volume: Volume, links: Sequence[Link], chunk: int) -> None:
    """Compare a chunk on all identical replicas, and repair each copy that is provably wrong. Raises ``OSError``."""
    if not links:
        recover_chunk(volume, links, chunk)
        return
    local, remote = _read_local(volume, chunk), _read_secondaries(volume, links, chunk, cached=False)
    if len(remote) < len(links) or not all(copy.is_current for copy in remote.values()):
        raise ConnectionError("a secondary replica is no longer available")
    copies = [local, *remote.values()]
    correct = [correct_blocks(copy, [other for other in copies if other is not copy]) for copy in copies]
    conflicts = [len(set(versions)) > 1 for versions in zip(*correct, strict=True)]
    _apply_locally(volume, chunk, local, correct[0], conflicts)
    for (link, copy), blocks in zip(remote.items(), correct[1:], strict=True):
        if repairs := _repairs(copy, blocks):
            for index, block in repairs.items():
                link.ask(wire.WRITE, chunk * CHUNK_BYTES + index * BLOCK_BYTES, len(block), block).result(_ANSWER_S)
            link.ask(wire.FLUSH).result(_ANSWER_S)
            if _repairs(queries.receive(queries.send(link, queries.ReadChunk(chunk)), ChunkCopy, _ANSWER_S), blocks):
                link.fail("its drive does not return repaired data")
                raise OSError(errno.EIO, f"the drive of the secondary at {link.peer} does not return repaired data")
            volume.damage.record_repair(chunk, _problem(copy.trust_in(min(repairs))), link.peer)
        queries.send(link, queries.RecordDamage(chunk, conflicts)).result(_ANSWER_S)


def _repairs(copy: ChunkCopy, blocks: list[bytes | None]) -> dict[int, bytes]:
    return {index: block for index, block in enumerate(blocks) if block and block != copy.blocks[index]}


def _problem(trust: Trust) -> Problem:
    return Problem.UNREADABLE if trust is Trust.UNREADABLE else Problem.CHECKSUM


def _read_local(volume: Volume, chunk: int) -> ChunkCopy:
    for accepted in volume.renew_checksums():
        recover_chunk(volume, (), accepted)  # Only a block with a CRC can replace a secondary's damaged one.
    return volume.call(functools.partial(queries.read_chunk, volume, chunk, cached=True))


def _apply_locally(
    volume: Volume, chunk: int, local: ChunkCopy, blocks: list[bytes | None], conflicts: list[bool]
) -> None:
    """Give the local blocks these contents and their CRCs, and record durably what stays wrong."""
    first, findings, repaired = chunk * CHUNK_BLOCKS, {}, Trust.VERIFIED
    if repairs := _repairs(local, blocks):
        volume.rewrite({(first + index) * BLOCK_BYTES: block for index, block in repairs.items()})
    for index, block in enumerate(blocks):
        if block is None:
            findings[first + index] = _problem(local.trust_in(index)), block_crcs(local.blocks[index] or b"")
            if local.trust[index] is Trust.UNREADABLE:
                volume.checksums.forget_if_uncertain(first + index)
            continue
        if local.trust[index] is not Trust.VERIFIED:
            repaired = max(repaired, local.trust_in(index))
            volume.checksums.store((first + index) * BLOCK_BYTES, len(block), block)
        if conflicts[index]:
            findings[first + index] = CONFLICT
        else:
            volume.damage.forget_blocks(range(first + index, first + index + 1))
    if repaired >= Trust.DAMAGED:
        volume.damage.record_repair(chunk, _problem(repaired))
    if not findings.items() <= volume.damage.blocks.items():
        volume.damage.record_blocks(findings)
        volume.sync_checksums()


def _read_secondaries(volume: Volume, links: Sequence[Link], chunk: int, *, cached: bool) -> dict[Link, ChunkCopy]:
    """Return the copies of the secondaries that answer in time."""
    # A link may become identical at any time, which says nothing about an answer that was read earlier.
    query = queries.ReadChunk(chunk, cached)
    asked = [(link, link.identical, link.strict, queries.send(link, query)) for link in links]
    deadline = time.monotonic() + _ANSWER_S
    copies = {}
    for link, is_identical, is_in_sync, answer in asked:
        with contextlib.suppress(OSError):
            copy = queries.receive(answer, ChunkCopy, max(0.0, deadline - time.monotonic()))
            has_flushed = is_in_sync and copy.has_flushed and not link.diverged
            is_current = (is_identical or (is_in_sync and copy.is_current)) and not link.diverged
            is_current |= has_flushed and volume.checksums.has_rebooted  # No guest relies on unflushed writes then.
            since = 0 if is_current else link.common_checkpoint
            has_missed_nothing = bool(since) and chunk not in volume.chunks(since, chunk // REGION_CHUNKS)
            copies[link] = msgspec.structs.replace(
                copy, is_current=is_current, has_flushed=has_flushed, has_missed_nothing=has_missed_nothing
            )
    return copies
