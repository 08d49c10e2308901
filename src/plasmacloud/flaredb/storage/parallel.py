"""Parallel execution of kernels. They release the GIL, so a large query can use several cores."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Final

import numpy as np

from plasmacloud.flaredb.storage.kernels import Array

CORES: Final = min(4, len(os.sched_getaffinity(0)))
PART_SAMPLES = 1 << 18
_threads: Final = ThreadPoolExecutor(CORES, "kernels")


def in_parts(work: Callable[[int, int], None], offsets: Array, most: int = 1000) -> None:
    """Call ``work(first, end)`` in parallel on row ranges that have roughly equal numbers of samples."""
    parts, rows = min(most, offsets[-1] // PART_SAMPLES), len(offsets) - 1
    if parts < 2:
        work(0, rows)
    else:
        edges = sorted({*offsets.searchsorted(np.arange(parts) * offsets[-1] // parts).tolist(), rows})
        for _ in _threads.map(lambda part: work(*part), pairwise(edges)):
            pass
