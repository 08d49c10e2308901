"""The map from a file's bytes to the chunks that hold them, and its update by an incremental backup. No I/O."""

import itertools
from collections.abc import Iterable, Iterator, Sequence

from plasmacloud.vmc.storage.shared.block_set import grouped, pieces
from plasmacloud.vmc.storage.shared.chunks import Range

Extent = tuple[int, int, int, int]
"""An offset in a file, a length, the index of a chunk, and the position in that chunk. Unmapped bytes are zero."""


def overlay(base: Sequence[Extent], changed: Iterable[Range], written: Iterable[Extent]) -> list[Extent]:
    """Return ``base`` with the ``changed`` ranges replaced by ``written``. All three are sorted and do not overlap."""
    result, ranges = list(written), iter(changed)
    cut = next(ranges, None)
    for offset, length, chunk, position in base:
        at, end = offset, offset + length
        while at < end:
            while cut is not None and cut[0] + cut[1] <= at:
                cut = next(ranges, None)
            kept_until = end if cut is None else min(end, cut[0])
            if at < kept_until:
                result.append((at, kept_until - at, chunk, position + at - offset))
            if cut is None or kept_until == end:
                break
            at = cut[0] + cut[1]
    return sorted(result)


def without(ranges: Iterable[Range], removed: Iterable[Range]) -> list[Range]:
    """Return the parts of sorted ranges that lie outside other sorted ones."""
    return [each[:2] for each in overlay([(*each, 0, 0) for each in ranges], removed, ())]


def batches(ranges: Iterable[Range], size: int, *, aligned: bool) -> Iterator[list[Range]]:
    """Divide sorted ranges into lists of at most ``size`` bytes. An ``aligned`` one crosses no multiple of that."""
    if not aligned:
        return grouped(pieces(ranges, size), size)
    return (list(each) for _, each in itertools.groupby(pieces(ranges, size), lambda it: it[0] // size))


def non_zero(data: bytes, block: int) -> Iterator[Range]:
    """Yield the ranges of ``data`` that remain when blocks of zeros are left out."""
    zeros, start = bytes(block), None
    for at in range(0, len(data), block):
        if not zeros.startswith(memoryview(data)[at : at + block]):
            start = at if start is None else start
        elif start is not None:
            yield start, at - start
            start = None
    if start is not None:
        yield start, len(data) - start
