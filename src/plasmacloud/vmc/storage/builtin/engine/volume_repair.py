"""Repairs a chunk of a volume from its other replicas, by the rules of `verdict`.

The caller holds the disk's write lock. So all copies are read at the same point in the stream of writes, and a repair
cannot undo a guest's write. A replaced primary can neither read nor repair another replica, because its links are cut.
"""

import contextlib
import errno
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy, correct_content
from plasmacloud.vmc.storage.builtin.engine.volume import Fault, Volume
from plasmacloud.vmc.storage.shared.chunks import chunk_range, digest
from plasmacloud.vmc.storage.shared.nbd import wire

_ANSWER_S: Final = 10.0
"""The longest that a guest's writes wait for the secondaries' copies of a chunk."""


def recover_chunk(volume: Volume, links: Sequence[Link], chunk: int) -> bytes:
    """Return a chunk, and repair the local copy if it is damaged. Raises ``OSError`` if it stays unreadable.

    Readable data that cannot be repaired is reported and returned as it is, because the guest reads it too.
    """
    local = volume.call(queries.read_chunk, volume, chunk)
    data = local.data
    if (problem := local.problem) is None:
        assert data is not None
        return data
    remote = _read_secondaries(volume, links, chunk)
    if (correct := correct_content(local, list(remote.values()))) is not None:
        volume.rewrite(chunk, correct)
        volume.damage.record_repair(chunk, problem)
        volume.damage.record_state(chunk, None)
        return correct
    volume.damage.record_state(chunk, problem)
    if data is not None and len(remote) == len(links):
        return data
    error = OSError(errno.EIO, f"no available replica has intact data at offset {chunk_range(chunk, 0)[0]}")
    if data is None and any(link.strict and not (link in remote and remote[link].is_current) for link in links):
        volume.on_fault(Fault.READ, error)  # That secondary may be able to serve the data once it has taken over.
    raise error


def reconcile_chunk(volume: Volume, links: Sequence[Link], chunk: int) -> None:
    """Compare a chunk on all in-sync replicas, and repair each copy that is provably wrong. Raises ``OSError``."""
    local = volume.call(queries.read_chunk, volume, chunk)
    remote = _read_secondaries(volume, links, chunk)
    if len(remote) < len(links) or not all(copy.is_current for copy in remote.values()):
        raise ConnectionError("a secondary replica is no longer available")
    copies: dict[Link | None, ChunkCopy] = {None: local}
    copies.update(remote.items())
    remaining: Problem | None = None
    contents = set()
    for link, copy in copies.items():
        correct = correct_content(copy, [other for other in copies.values() if other is not copy])
        contents.add(correct)
        if correct is None:
            remaining = copy.problem or remaining or Problem.CONFLICT
        elif correct != copy.data:
            if link is None:
                volume.rewrite(chunk, correct)
            else:
                _rewrite_secondary(volume, link, chunk, correct)
            volume.damage.record_repair(chunk, copy.problem or Problem.CONFLICT, link.peer if link else "local")
    volume.damage.record_state(chunk, remaining or (Problem.CONFLICT if len(contents) > 1 else None))


def yield_to_secondaries(volume: Volume, links: Sequence[Link], chunk: int) -> None:
    """Take the in-sync secondaries' copy of a chunk without a valid checksum, if they agree and it is undamaged.

    After a crash, damage on the primary looks like an interrupted write. Either may be undone, because secondaries
    that have not rebooted hold every acknowledged write. Two of them vouch for each other. A single one must have kept
    running, and must match the last checksum that the primary recorded, which shows that it is not the damaged copy.
    """
    if not links or volume.valid_checksums(range(chunk, chunk + 1), volume.size_bytes):
        return
    remote = _read_secondaries(volume, links, chunk).values()
    votes = [copy.data for copy in remote if copy.is_current and copy.problem is None]
    if len(votes) < len(links) or len(set(votes)) > 1 or (agreed := votes[0]) is None:
        return
    if len(votes) == 1:
        recorded = None if volume.checksums is None else volume.checksums.last_recorded(chunk)
        if recorded != digest(agreed) or not all(copy.is_continuous for copy in remote):
            return
    if volume.call(queries.read_chunk, volume, chunk).data != agreed:
        volume.rewrite(chunk, agreed)
        volume.damage.record_repair(chunk, Problem.CONFLICT)


def _rewrite_secondary(volume: Volume, link: Link, chunk: int, data: bytes) -> None:
    link.ask(wire.WRITE, *chunk_range(chunk, volume.size_bytes), data).result(_ANSWER_S)
    link.ask(wire.FLUSH).result(_ANSWER_S)
    if queries.receive(queries.send(link, queries.ReadChunk(chunk)), ChunkCopy, _ANSWER_S).data != data:
        link.fail("its drive does not return repaired data")
        raise OSError(errno.EIO, f"the drive of the secondary replica at {link.peer} does not return repaired data")


def _read_secondaries(volume: Volume, links: Sequence[Link], chunk: int) -> dict[Link, ChunkCopy]:
    """Return the copies of the secondaries that answer in time."""
    # A link may become identical at any time, which says nothing about an answer that was read earlier.
    asked = [(link, link.identical, link.strict, queries.send(link, queries.ReadChunk(chunk))) for link in links]
    deadline = time.monotonic() + _ANSWER_S
    copies = {}
    for link, is_identical, is_in_sync, answer in asked:
        with contextlib.suppress(OSError):
            copy = queries.receive(answer, ChunkCopy, max(0.0, deadline - time.monotonic()))
            is_current = (is_identical or (is_in_sync and copy.is_current)) and not link.diverged
            copies[link] = msgspec.structs.replace(copy, is_current=is_current)
    return copies
