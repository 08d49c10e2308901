"""Byte ranges at the boundaries that storage code knows, which uniformly random numbers almost never hit."""

import itertools

from hypothesis import strategies as st


def ranges_at(edges, size, steps=(1,)):
    """Return each (offset, length) within ``size`` whose ends lie at an edge, or one of ``steps`` away from it."""
    points = {edge + sign * step for edge in edges for step in steps for sign in (-1, 0, 1)}
    pairs = itertools.combinations(sorted(point for point in points if 0 <= point <= size), 2)
    return [(start, stop - start) for start, stop in pairs]


def byte_ranges(edges, size):
    """Return a strategy for (offset, length) that mixes `ranges_at` with arbitrary ranges."""
    arbitrary = st.integers(0, size - 1).flatmap(lambda start: st.tuples(st.just(start), st.integers(1, size - start)))
    return st.sampled_from(ranges_at(edges, size)) | arbitrary
