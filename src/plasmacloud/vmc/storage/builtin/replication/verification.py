"""Verifies data whose checksums were derived against a replica that has kept its own. `files.provenance` says why.

The functions block, and raise ``OSError``.
"""

from collections.abc import Collection, Iterable
from types import SimpleNamespace

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.verdict import Trust
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_repair import read_local, read_secondaries, record_conflicts
from plasmacloud.vmc.storage.builtin.files.provenance import Choice, Provenance, choose
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, Range


def judge_differences(group: VolumeGroup, volume: Volume, link: Link, ranges: Iterable[Range]) -> bool:
    """Protect a returning replica's versions of these blocks. Return whether it is due unverified data for some."""
    chunks: dict[int, list[int]] = {}
    for offset, _ in pieces(ranges, BLOCK_BYTES):
        if (derivation := volume.damage.derivation) is None or offset // BLOCK_BYTES not in derivation.overwritten:
            chunks.setdefault(offset // CHUNK_BYTES, []).append(offset // BLOCK_BYTES)
    choices = set[Choice]()
    for chunk, blocks in chunks.items():
        with group.lock, volume.damage.reading:
            choices |= _judge_chunk(group, volume, link, chunk, blocks)
    return Choice.NEWER in choices


def _judge_chunk(group: VolumeGroup, volume: Volume, link: Link, chunk: int, blocks: list[int]) -> set[Choice]:
    derivation, local = volume.damage.derivation, read_local(volume, chunk)
    remote = read_secondaries(volume, [link], chunk, cached=True).get(link)
    if remote is None or len(remote.blocks) != len(local.blocks):
        raise ConnectionError("the secondary cannot compare its data")
    choices: dict[int, Choice] = {}
    for block in blocks:
        index = block % CHUNK_BLOCKS
        ours, theirs = local.blocks[index], remote.blocks[index]
        if ours == theirs or not ours or local.trust_in(index) >= Trust.DAMAGED:
            continue
        if derivation is not None and block in derivation.overwritten:
            continue
        choices[index] = Choice.NEWER
        if (
            theirs
            and remote.trust_in(index) is Trust.VERIFIED
            and (any(theirs) or (remote.witness and not remote.is_partial))
        ):
            is_current = bool(derivation and remote.witness in derivation.witnesses and derivation.is_unused(block))
            choices[index] = choose(ours, theirs, is_current=is_current)
        if choices[index] is Choice.VERIFIED:
            if error := group.write(SimpleNamespace(closed=False), volume, block * BLOCK_BYTES, len(ours), theirs, int):
                raise OSError(error, "the primary cannot repair a block")
            volume.damage.record_repair(chunk, Problem.CHECKSUM)
    if Choice.CONFLICT in choices.values():
        conflicts = [choices.get(index) is Choice.CONFLICT for index in range(len(local.blocks))]
        record_conflicts(volume, group.links(volume), chunk, conflicts)
    return set(choices.values())


def mark_secondary(link: Link, provenance: Provenance) -> None:
    """Record a provenance durably on a secondary, unless it has to keep a worse one."""
    request = queries.RecordDoubts({}, provenance=provenance)
    if link.provenance != provenance and (not link.stores_provenance or queries.send(link, request).decode(bool)):
        link.provenance = provenance


def mark_all(group: VolumeGroup, volume: Volume, links: Collection[Link], provenance: Provenance) -> None:
    """Record a provenance on the primary and on these identical secondaries, once their repairs are durable."""
    group.flush_and_wait(volume)
    for link in links:
        mark_secondary(link, provenance)
    volume.set_provenance(provenance)
