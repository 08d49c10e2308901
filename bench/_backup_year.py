"""Simulates a year of daily backups of one region, with the real decisions of repacking and retention.

Regions are stored independently, so a disk whose regions are written alike has the same ratios at any size.
"""

import itertools
import random
from typing import Final

import msgspec

from plasmacloud.backup.chunks.extents import overlay
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Chunk, Page, Paging
from plasmacloud.backup.chunks.pages import choose_repack, make_page
from plasmacloud.backup.records import Backup, Trial
from plasmacloud.backup.retention import Retention, find_expired

_BLOCK_BYTES: Final = 64 << 10
_DAY_NS: Final = 86400 * 10**9
REFERENCE_SHARE: Final = 1 - (1 - _BLOCK_BYTES / (4 << 40)) ** (5000 * 86400)
"""The share of the blocks of 4 TiB that 5,000 scattered writes a second change in a day."""


def worst_overhead(daily_share: float, rules: Retention, region_bytes: int = 64 << 20) -> float:
    """Return the year's highest ratio of the stored bytes to those of the distinct blocks in the retained backups."""
    chance, blocks, page, worst = random.Random(1), range(region_bytes // _BLOCK_BYTES), Page([], []), 0.0
    versions, retained = dict[int, int](), dict[Backup, tuple[set[Chunk], set[int], int]]()
    for day in range(365):
        changed = [block for block in blocks if not day or chance.random() < daily_share]
        versions.update((block, day * len(blocks) + block) for block in changed)
        page = _back_up(page, [block * _BLOCK_BYTES for block in changed], Paging(region_bytes), day)
        trial = Trial(at_ns=0, took_s=0)
        backup = Backup(
            name=str(day), taken_ns=day * _DAY_NS, machine="", release="", size_bytes=0, sha256="", trial=trial
        )
        retained[backup] = set(page.chunks), set(versions.values()), len(msgspec.msgpack.encode(page))
        for expired in find_expired(list(retained), rules, backup.taken_ns):
            del retained[expired]
        chunks, needed, page_bytes = zip(*retained.values(), strict=True)
        stored_bytes = sum(chunk.size_bytes for chunk in set().union(*chunks)) + sum(page_bytes)
        worst = max(worst, stored_bytes / (len(set().union(*needed)) * _BLOCK_BYTES))
    return worst


def _back_up(old: Page, offsets: list[int], paging: Paging, day: int) -> Page:
    kept = Page(overlay(old.extents, [(at, _BLOCK_BYTES) for at in offsets], ()), old.chunks)
    chosen = choose_repack(kept, paging, len(offsets) * _BLOCK_BYTES, len(offsets) * _BLOCK_BYTES)
    moved = [each for index, inside in kept.by_chunk().items() if index in chosen for each in inside]
    pending = iter(offsets + [at for start, size, _, _ in moved for at in range(start, start + size, _BLOCK_BYTES)])
    extents, chunks = [each for each in kept.extents if each[2] not in chosen], list(old.chunks)
    while batch := list(itertools.islice(pending, CHUNK_BYTES // _BLOCK_BYTES)):
        extents += [(at, _BLOCK_BYTES, len(chunks), number * _BLOCK_BYTES) for number, at in enumerate(batch)]
        chunks.append(Chunk(f"{day}/{len(chunks)}", bytes(32), len(batch) * _BLOCK_BYTES))
    return make_page(extents, chunks)
