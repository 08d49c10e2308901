"""Parallel execution of kernels. They release the GIL, so a large query can use several cores."""

import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Final, TypeVar

import numpy as np

from plasmacloud.flaredb.storage.native import Array

T = TypeVar("T")
R = TypeVar("R")
CORES: Final = min(4, len(os.sched_getaffinity(0)))
PART_SAMPLES = 1 << 18
_threads: Final = ThreadPoolExecutor(CORES, "kernels")


def in_threads(work: Callable[[T], R], items: Sequence[T], cores: int = CORES) -> list[R]:
    """Return the result of ``work`` for each item, using up to ``cores`` threads."""
    if (size := -(-len(items) // cores)) < 3 or cores < 2:
        return [*map(work, items)]
    rest = [_threads.submit(lambda at: [*map(work, items[at : at + size])], at) for at in range(size, len(items), size)]
    return [*map(work, items[:size]), *(result for each in rest for result in each.result())]


def in_parts(work: Callable[[int, int], None], offsets: Array, most: int = 1000) -> None:
    """Call ``work(first, end)`` in parallel on row ranges that have roughly equal numbers of samples."""
    parts, rows = min(most, offsets[-1] // PART_SAMPLES), len(offsets) - 1
    if parts < 2:
        work(0, rows)
    else:
        edges = sorted({*offsets.searchsorted(np.arange(parts) * offsets[-1] // parts).tolist(), rows})
        for _ in _threads.map(lambda part: work(*part), pairwise(edges)):
            pass
