"""Compares a volume on all replicas in small steps, so that the caller can pace, interrupt and resume the work.

Each step blocks, may raise ``OSError``, and yields its region and the number of bytes that it has read.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_repair import reconcile_chunk
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, region_chunks

_STEP_CHUNKS: Final = 128

Walk = Iterator[tuple[int, int]]


def walk_volume(group: VolumeGroup, volume: Volume, links: Sequence[Link], first_region: int = 0) -> Walk:
    """Scrub a volume on its primary and on the secondaries behind ``links``, which must be identical.

    The replicas hash their data while the guest writes, so a difference is only a suspicion. It is examined again under
    the write lock.
    """
    answers = [queries.send(link, queries.BeginScrub()) for link in links]
    regions = set(volume.regions(0)).union(*(answer.decode(list[int]) for answer in answers))
    for region, chunks in walk_steps(sorted(regions), first_region, volume.size_bytes):
        answers = [queries.send(link, queries.Inspect(chunks.start, chunks.stop)) for link in links]
        inspections = [queries.inspect(volume, chunks)]
        inspections += [answer.decode(queries.Inspection) for answer in answers]
        for chunk in chunks:
            digests = {each.digests.get(chunk, b"") for each in inspections}
            if len(digests) > 1 or any(chunk in each.suspects for each in inspections):
                with group.lock:
                    reconcile_chunk(volume, links, chunk)
                yield region, 0
        if chunks.stop == region_chunks(region, volume.size_bytes).stop:
            volume.settle(region)
        yield region, max(len(each.digests) for each in inspections) * CHUNK_BYTES


def walk_steps(regions: list[int], first_region: int, size_bytes: int) -> Iterator[tuple[int, range]]:
    for region in regions:
        chunks = region_chunks(region, size_bytes) if region >= first_region else range(0)
        for start in range(0, len(chunks), _STEP_CHUNKS):
            yield region, chunks[start : start + _STEP_CHUNKS]
