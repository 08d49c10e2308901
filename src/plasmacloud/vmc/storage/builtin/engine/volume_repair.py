"""Repairs a chunk of a volume from its other replicas, by the rules of `verdict`.

Repairs hold the disk's write lock. So all copies are read at the same point in the stream of writes, and a repair
cannot undo a guest's write. A replaced primary can neither read nor repair another replica, because its links are cut.

An unreadable block is not known to be wrong, because the drive may return it later. So it keeps its CRC and its data,
and is only listed. It is copied as a bad block only if it fails again while the drive reads other blocks. During an
outage of the drive, the caller fails instead, so that a resync is retried and leaves the other replica as it is.
"""

import contextlib
import errno
import functools
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy, Trust, best_versions, correct_blocks, is_original
from plasmacloud.vmc.storage.builtin.engine.volume import REREADS, Volume, lost_data
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.builtin.files.damage_log import Doubt
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, LOST_CRC, ZERO_CRC, block_crcs
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, REGION_CHUNKS, chunk_range
from plasmacloud.vmc.storage.shared.nbd import wire

_DOUBTS_PER_MESSAGE: Final = 1000
_ANSWER_S: Final = 10.0
"""The longest that a guest's writes wait for the secondaries' copies of a chunk."""
_REREAD_S: Final = 1.0
"""No further reread begins after this time, because a bad sector can stall each of them for seconds."""


def recover_chunk(
    volume: Volume, links: Sequence[Link], chunk: int, used: range = range(0), offered: Mapping[str, ChunkCopy] = {}
) -> tuple[bytes, bytes]:
    """Repair a chunk, and return it as `Volume.read_blocks` does. A guest is about to see the ``used`` blocks."""
    local = read_local(volume, chunk)
    suspects = [
        index
        for index in range(len(local.blocks))
        if local.trust_in(index) >= Trust.DOUBTFUL or chunk * CHUNK_BLOCKS + index in volume.damage.blocks
    ]
    remote = read_secondaries(volume, links, chunk, cached=True) if suspects else {}
    silent = [link for link in links if link not in remote] if suspects else []
    others = [*remote.values(), *(_as_outdated(*each) for each in offered.items())]
    has_outage = False
    if None in local.blocks and _is_unreadable(local, _certain_blocks(local, others)):
        has_outage = volume.has_outage()
        local = local if has_outage else _reread(volume, chunk, local)  # An outage may have ended before the probe.
    doubts = _doubts(volume, chunk, local, frozenset(link.server for link in silent if link.strict))
    for link in silent if doubts else ():  # It may have the better block, so it must not receive this one.
        link.fail("it does not answer a query")
    unproven = _unproven_repairs(volume, chunk, local, others)
    # A secondary keeps its version of an unreadable block (`Volume.write_blocks`), but an offered replica does not.
    if disputed := {at: it for at, it in unproven.items() if local.blocks[at] or (offered and not has_outage)}:
        record_conflicts(volume, remote, chunk, [index in disputed for index in range(len(local.blocks))])
        for index, version in disputed.items() if offered else ():  # The offered replica is about to be deleted.
            volume.store_disputed(chunk * CHUNK_BYTES + index * BLOCK_BYTES, version)
        local = _merged(local, read_local(volume, chunk), disputed)
    blocks = [None if at in unproven else block for at, block in enumerate(correct_blocks(local, others, doubts))]
    doubts = _open_doubts(doubts, local, blocks, others, {*offered, *(link.server for link in remote)})
    for index in [index for index in doubts if chunk * CHUNK_BLOCKS + index in used]:
        del doubts[index]
        volume.damage.record_unverified(chunk * CHUNK_BLOCKS + index)
    _apply_locally(volume, chunk, local, blocks, doubts)
    settled = {index: block for index in suspects if (block := blocks[index]) and index not in doubts}
    for link, copy in remote.items():  # A secondary may hold a copy of the bad or doubtful block, even in its stage.
        lacking = {at: block for at, block in settled.items() if not link.strict or _lacks(copy, at, block)}
        try:
            _send_blocks(link, chunk, {} if link.diverged else lacking)
        except OSError:
            link.fail("it does not confirm a repair")
    is_unreadable = _is_unreadable(local, blocks)
    for link in links if is_unreadable else ():
        if link.strict and not (link in remote and remote[link].is_current):
            volume.on_fault(Fault.READ, lost_data(chunk * CHUNK_BYTES))  # That secondary may serve it after a takeover.
            link.fail("it may have a block that the primary cannot read")  # A resync would overwrite its copy.
    if is_unreadable and has_outage:
        raise OSError(errno.EIO, f"the drive of {volume.path.name} fails all reads")
    data = b"".join(new or old or bytes(BLOCK_BYTES) for new, old in zip(blocks, local.blocks, strict=True))
    return data, b"".join(block_crcs(block) if block else _bad_crc(local, at) for at, block in enumerate(blocks))


def listed_chunks(volume: Volume, server: str) -> list[int]:
    """Return the chunks with bad blocks, and those with doubtful blocks that ``server`` can verify."""
    volume.file()
    awaited = (block for block, doubt in volume.damage.doubts.copy().items() if server in doubt.witnesses)
    return sorted({block // CHUNK_BLOCKS for block in (*volume.damage.blocks, *awaited)})


def ask_replica(volume: Volume, link: Link) -> None:
    """Repair bad and doubtful blocks from a newly linked replica before its resync. Do not hold the lock."""
    for chunk in listed_chunks(volume, link.server):
        if not link.is_released:
            volume.read_blocks(*chunk_range(chunk, volume.size_bytes))
    volume.checksums.pending |= volume.checksums.uncertain


def share_findings(volume: Volume, link: Link) -> None:
    """Tell a resynced secondary which of its blocks are doubtful. Do not hold the lock. Raises ``OSError``.

    Unreadable blocks are tried again first, because the drive may only have had a brief outage.
    """
    if Problem.UNREADABLE in volume.damage.unrepaired.copy().values():
        is_complete = not volume.damage.is_full
        ask_replica(volume, link)
        if not is_complete:
            raise OSError(errno.EIO, "the primary's drive has failed to read too many blocks")
    blocks, unverified = sorted(volume.damage.doubts), volume.damage.unverified_blocks
    for start in range(0, len(blocks) or bool(unverified), _DOUBTS_PER_MESSAGE):
        with volume.lock:
            doubts = {
                block: (doubt, volume.checksums.expected(block * BLOCK_BYTES, BLOCK_BYTES)[0])
                for block in blocks[start : start + _DOUBTS_PER_MESSAGE]
                if (doubt := volume.damage.doubts.get(block))
            }
            queries.send(link, queries.RecordDoubts(doubts, unverified)).result(_ANSWER_S)


def reconcile_chunk(volume: Volume, links: Sequence[Link], chunk: int) -> None:
    """Compare a chunk on all identical replicas, and repair each copy that is provably wrong. Raises ``OSError``."""
    recover_chunk(volume, links, chunk)
    if not links:
        return
    local, remote = read_local(volume, chunk), read_secondaries(volume, links, chunk, cached=False)
    if len(remote) < len(links) or not all(copy.is_current for copy in remote.values()):
        raise ConnectionError("a secondary replica is no longer available")
    copies = [local, *remote.values()]
    correct = [correct_blocks(copy, [other for other in copies if other is not copy], {}) for copy in copies]
    provenances = [volume.provenance, *(link.provenance for link in remote)]
    for index, best in enumerate(best_versions(copies, provenances)) if len(set(provenances)) > 1 else ():
        for blocks in correct if best else ():
            blocks[index] = best
        if best and best != local.blocks[index]:
            volume.rewrite({chunk * CHUNK_BYTES + index * BLOCK_BYTES: best})
            volume.damage.record_repair(chunk, Problem.CHECKSUM)
    conflicts = [len(set(versions)) > 1 for versions in zip(*correct, strict=True)]
    if any(conflicts):
        queries.record_damage(volume, chunk, conflicts)
    for (link, copy), blocks in zip(remote.items(), correct[1:], strict=True):
        repairs = {at: block for at, block in enumerate(blocks) if block and _lacks(copy, at, block)}
        if repairs := {at: block for at, block in repairs.items() if local.trust_in(at) is not Trust.DOUBTFUL}:
            _send_blocks(link, chunk, repairs)
            link.ask(wire.FLUSH).result(_ANSWER_S)
            again = queries.send(link, queries.ReadChunk(chunk)).decode(ChunkCopy, _ANSWER_S)
            if any(again.blocks[index] != block for index, block in repairs.items()):
                link.fail("its drive does not return repaired data")
                raise OSError(errno.EIO, f"the drive of the secondary at {link.peer} does not return repaired data")
            volume.damage.record_repair(chunk, _problem(copy.trust_in(min(repairs))), link.peer)
        queries.send(link, queries.RecordDamage(chunk, conflicts)).result(_ANSWER_S)


def _is_unreadable(local: ChunkCopy, blocks: list[bytes | None]) -> bool:
    return any(new is None and old is None for new, old in zip(blocks, local.blocks, strict=True))


def _reread(volume: Volume, chunk: int, local: ChunkCopy) -> ChunkCopy:
    """Return the local copy with the blocks that the drive returns at a later attempt."""
    deadline = time.monotonic() + _REREAD_S
    for _ in range(REREADS):
        missing = [index for index, block in enumerate(local.blocks) if block is None]
        local = _merged(local, volume.call(queries.read_chunk, volume, chunk), missing)
        if None not in local.blocks or time.monotonic() > deadline:
            break
    return local


def _merged(old: ChunkCopy, new: ChunkCopy, indexes: Iterable[int]) -> ChunkCopy:
    """Return ``old`` with these blocks of ``new``. The drive may have failed other blocks of the later read."""
    blocks, crcs, trust = old.blocks.copy(), old.crcs.copy(), old.trust.copy()
    for at in indexes:
        blocks[at], crcs[at], trust[at] = new.blocks[at], new.crcs[at], new.trust[at]
    return msgspec.structs.replace(old, blocks=blocks, crcs=crcs, trust=trust)


def _certain_blocks(local: ChunkCopy, others: list[ChunkCopy]) -> list[bytes | None]:
    return correct_blocks(local, [copy for copy in others if copy.is_current], {})


def _unproven_repairs(volume: Volume, chunk: int, local: ChunkCopy, others: list[ChunkCopy]) -> dict[int, bytes]:
    """Return the candidate repairs that may be older versions with the same CRC. An operator must choose."""
    certain = _certain_blocks(local, others)
    return {
        index: block
        for index, block in enumerate(correct_blocks(local, others, {}))
        if block and certain[index] is None and not is_original(block, local.blocks[index])
        if all(
            _may_have_missed(volume, copy, chunk * CHUNK_BLOCKS + index)
            for copy in others
            if copy.blocks[index : index + 1] == [block]
        )
    }


def _may_have_missed(volume: Volume, copy: ChunkCopy, block: int) -> bool:
    (point, checkpoints), changes, chunk = copy.position or (b"", []), volume.changes, block // CHUNK_BLOCKS
    if changes is not None and (written := changes.recent.since(point)) is not None and block not in written:
        return False
    common = next((each for each in reversed(volume.checkpoints()) if each in checkpoints), 0)
    return not common or chunk in volume.chunks(common, chunk // REGION_CHUNKS)


def record_conflicts(volume: Volume, links: Iterable[Link], chunk: int, conflicts: list[bool]) -> None:
    queries.record_damage(volume, chunk, conflicts)
    for link in links:
        try:
            queries.send(link, queries.RecordDamage(chunk, conflicts)).result(_ANSWER_S)
        except OSError:
            link.fail("it does not answer a query")


def _as_outdated(server: str, copy: ChunkCopy) -> ChunkCopy:
    return msgspec.structs.replace(
        copy, is_current=False, has_flushed=False, witness=server if copy.has_flushed else None
    )


def _doubts(volume: Volume, chunk: int, local: ChunkCopy, in_sync: frozenset[str]) -> dict[int, Doubt]:
    doubts = {
        index: volume.checksums.doubt_about(chunk * CHUNK_BLOCKS + index, block_crcs(block))
        for index, block in enumerate(local.blocks)
        if block and local.trust[index] is Trust.DOUBTFUL
    }
    return {index: doubt._replace(witnesses=doubt.witnesses | in_sync) for index, doubt in doubts.items()}


def _open_doubts(
    doubts: dict[int, Doubt], local: ChunkCopy, blocks: list[bytes | None], others: list[ChunkCopy], asked: set[str]
) -> dict[int, Doubt]:
    """Return the doubts that stay open: no replica has replaced or confirmed the block, and a witness is left."""
    return {
        index: doubt._replace(witnesses=left)
        for index, doubt in doubts.items()
        if blocks[index] == local.blocks[index] and (left := doubt.witnesses - asked)
        if not any(
            copy.witness in doubt.witnesses and copy.blocks[index : index + 1] == [blocks[index]] for copy in others
        )
    }


def _lacks(copy: ChunkCopy, index: int, block: bytes) -> bool:
    return copy.blocks[index] != block or copy.trust_in(index) >= Trust.DOUBTFUL


def _send_blocks(link: Link, chunk: int, blocks: dict[int, bytes]) -> None:
    offset = chunk * CHUNK_BYTES
    for answer in [link.ask(wire.WRITE, offset + at * BLOCK_BYTES, len(block), block) for at, block in blocks.items()]:
        answer.result(_ANSWER_S)


def _bad_crc(copy: ChunkCopy, index: int) -> bytes:
    """Return the CRC with which a bad block is copied. An unreadable block is copied as zeros."""
    crc = copy.crcs[index]
    return crc if crc and crc != block_crcs(copy.blocks[index] or b"\0") else LOST_CRC


def _problem(trust: Trust) -> Problem:
    return Problem.UNREADABLE if trust is Trust.UNREADABLE else Problem.CHECKSUM


def read_local(volume: Volume, chunk: int) -> ChunkCopy:
    return volume.call(functools.partial(queries.read_chunk, volume, chunk, cached=True))


def _apply_locally(
    volume: Volume, chunk: int, local: ChunkCopy, blocks: list[bytes | None], doubts: dict[int, Doubt]
) -> None:
    """Give the local blocks these contents and their CRCs, and list those that stay bad or doubtful."""
    first, bad, repaired = chunk * CHUNK_BLOCKS, {}, Trust.VERIFIED
    for number, block in enumerate(blocks, first):
        if block:
            volume.damage.record_recovery(number, block)
    if repairs := {index: block for index, block in enumerate(blocks) if block and block != local.blocks[index]}:
        volume.rewrite({(first + index) * BLOCK_BYTES: block for index, block in repairs.items()})
    for index, block in enumerate(blocks):
        if index in doubts:
            volume.damage.record_doubt(first + index, doubts[index])
        elif block and local.trust[index] is Trust.VERIFIED:
            volume.damage.forget_blocks(range(first + index, first + index + 1))
        elif block:
            repaired = max(repaired, local.trust_in(index))
            volume.confirm(first + index, block)
        elif old := local.blocks[index]:
            if crc := local.crcs[index]:
                bad[first + index] = block_crcs(old), crc
            else:
                volume.damage.record_blocks({first + index: (Problem.CHECKSUM, block_crcs(old))})
        else:
            if crc := local.crcs[index]:
                volume.checksums.expect(first + index, crc)
            volume.damage.record_blocks({first + index: (Problem.UNREADABLE, ZERO_CRC)})
    if repaired >= Trust.DAMAGED:
        volume.damage.record_repair(chunk, _problem(repaired))
    volume.condemn(bad)


def read_secondaries(volume: Volume, links: Sequence[Link], chunk: int, *, cached: bool) -> dict[Link, ChunkCopy]:
    """Return the copies of the secondaries that answer in time."""
    # A link may become identical at any time, which says nothing about an answer that was read earlier.
    query = queries.ReadChunk(chunk, cached, with_bad=True)
    asked = [(link, link.identical, link.strict, queries.send(link, query)) for link in links]
    deadline = time.monotonic() + _ANSWER_S
    copies = {}
    for link, is_identical, is_in_sync, answer in asked:
        with contextlib.suppress(OSError):
            copy = answer.decode(ChunkCopy, max(0.0, deadline - time.monotonic()))
            has_flushed = is_in_sync and copy.has_flushed and not link.diverged
            is_current = (is_identical or (is_in_sync and copy.is_current)) and not link.diverged
            is_current |= has_flushed and volume.checksums.has_rebooted  # No guest relies on unflushed writes then.
            witness = link.server if (copy.has_flushed or copy.is_partial) and not link.diverged else None
            copies[link] = msgspec.structs.replace(
                copy, is_current=is_current, has_flushed=has_flushed, witness=witness
            )
    return copies
