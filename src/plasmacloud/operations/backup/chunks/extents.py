"""The map from a file's bytes to the chunks that hold them, and its update by an incremental backup. No I/O."""

from collections.abc import Iterable, Iterator, Sequence

Range = tuple[int, int]
"""An offset and a length."""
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


def split(ranges: Iterable[Range], size: int) -> Iterator[Range]:
    """Split ranges so that none crosses a multiple of ``size``."""
    for offset, length in ranges:
        at, end = offset, offset + length
        while at < end:
            until = min(end, at - at % size + size)
            yield at, until - at
            at = until


def non_zero(data: bytes, block: int) -> Iterator[Range]:
    """Yield the ranges of ``data`` that remain when blocks of zeros are left out."""
    zeros, start = bytes(block), None
    for at in range(0, len(data), block):
        if not zeros.startswith(data[at : at + block]):
            start = at if start is None else start
        elif start is not None:
            yield start, at - start
            start = None
    if start is not None:
        yield start, len(data) - start
