"""Compaction: which blocks to merge or rewrite, and how to do it in bounded memory."""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from plasmacloud.flaredb.storage import blocks
from plasmacloud.flaredb.storage.blocks import SampleBlock
from plasmacloud.flaredb.storage.region_data import RegionView, Tombstone
from plasmacloud.flaredb.storage.samples import FOREVER, SampleRun, TimeSpan, rows_of

_DAY_MS: Final = 86_400_000
_MERGED: Final = 4
_LARGEST_SAMPLES: Final = 20_000_000
_LARGEST_BYTES: Final = 64 << 20
_PIECE_SAMPLES: Final = 1_500_000
_PIECE_BYTES: Final = 8 << 20


def due_blocks(stored: Sequence[SampleBlock], tombstones: Sequence[Tombstone], floor_ms: int) -> list[SampleBlock]:
    """Return the blocks to compact next, or an empty list.

    They are one block with deleted or expired samples or in the old format; or four blocks
    of similar size from one day; or the small blocks of a day that no longer receives samples.
    """
    alike, days = defaultdict(list), defaultdict(list)
    in_order = sorted(stored, key=lambda block: block.info.written)
    for block in in_order:
        info = block.info
        expired = info.end < floor_ms or info.start < floor_ms - _DAY_MS
        if expired or info.file.is_parquet:
            return [block]
        if any(each.hits(info.as_of, info.start, info.end) for each in tombstones):
            return [block]
        if info.samples * _MERGED <= _LARGEST_SAMPLES:
            alike[info.replaces, info.end // _DAY_MS, int(math.log(info.samples, _MERGED))].append(block)
            days[info.replaces, info.end // _DAY_MS].append(block)
    busy = {block.info.end // _DAY_MS for block in in_order[-_MERGED:]}
    candidates = [found[:_MERGED] for found in alike.values() if len(found) >= _MERGED]
    candidates += [found[:_MERGED] for (_, day), found in days.items() if len(found) > 1 and day not in busy]
    for chosen in candidates:
        infos = [block.info for block in _with_overlapping(chosen, in_order)]
        if (
            sum(each.samples for each in infos) <= _LARGEST_SAMPLES
            and sum(each.file.size for each in infos) <= _LARGEST_BYTES
        ):
            return _with_overlapping(chosen, in_order)
    return []


def _with_overlapping(chosen: list[SampleBlock], in_order: list[SampleBlock]) -> list[SampleBlock]:
    """Add the blocks that have to be merged along with the chosen ones, so that the last write still wins.

    The result takes the place of the newest chosen block. A block that was written in between, and overlaps an older
    one, would otherwise lose to samples that it has replaced.
    """
    if not chosen[0].replaces:
        return chosen
    found: list[SampleBlock] = []
    for block in in_order[in_order.index(chosen[0]) : in_order.index(chosen[-1]) + 1]:
        overlaps = any(each.info.start <= block.info.end and block.info.start <= each.info.end for each in found)
        if block in chosen or (overlaps and block.replaces):
            found.append(block)
    return found


def rewrite(directory: Path, part: RegionView, as_of: int) -> SampleBlock | None:
    """Write the samples of a view as one block, or return None if it has none. Its sources must agree on `replaces`."""
    if not (part.blocks or part.chunks) or (first := next(pieces := _pieces(part), None)) is None:
        return None
    runs = itertools.chain([first], pieces)
    written = max([block.info.written for block in part.blocks] + [chunk.as_of for chunk in part.chunks])
    return blocks.write_block(
        directory, runs, written=written, as_of=as_of, replaces=(part.blocks or part.chunks)[0].replaces
    )


def _pieces(part: RegionView) -> Iterator[SampleRun]:
    """Yield the view's samples in order, a range of series at a time."""
    present = np.full(len(part.slots), bool(part.chunks))
    for block in part.blocks:
        present |= True if (there := block.series(len(present))) is None else there
    pieces = sum(max(each.info.samples / _PIECE_SAMPLES, each.info.file.size / _PIECE_BYTES) for each in part.blocks)
    for some in np.array_split(np.flatnonzero(present & (part.slots >= 0)), int(pieces) + 1):
        wanted = np.zeros(len(present), bool)
        wanted[some] = True
        ids, found = part.read(wanted, TimeSpan(part.floor_ms), FOREVER, cores=1)
        if len(ids):
            yield SampleRun(ids.astype(np.int32)[rows_of(found.offsets)], found.times, found.values, found.histograms)
