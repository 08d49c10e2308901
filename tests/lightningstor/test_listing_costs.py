"""The reads of a folder listing follow its page, not the objects in its folders or behind it."""

import asyncio
import random
from bisect import bisect_left

import pytest

from plasmacloud.client.columns import Columns
from plasmacloud.lightningstor.metadata.listing import walk

BASE = b"bucket/"


class CountingStore:
    def __init__(self, names):
        self._keys = sorted(BASE + name.encode() for name in names)
        self.reads = self.keys = 0

    async def get_columns(self, op):
        first, end = bisect_left(self._keys, op.key), bisect_left(self._keys, op.range_end)
        keys = self._keys[first : min(end, first + op.limit)]
        self.reads, self.keys = self.reads + 1, self.keys + len(keys)
        return Columns(1, keys, [b"v"] * len(keys), [1] * len(keys), first + op.limit < end)

    def list(self, limit=1001, start=""):
        return asyncio.run(walk(self, BASE, prefix="", delimiter="/", start=start, limit=limit, revision=1)).keys


def folders(sizes):
    return CountingStore(f"{folder:04}/{number}" for folder, size in enumerate(sizes) for number in range(size))


@pytest.mark.parametrize(("count", "reads"), [(20, 2), (200, 4)])
def test_small_folders_share_their_reads(count, reads):
    store = folders([10] * count)
    assert len(store.list()) == count
    assert store.reads <= reads


def test_neither_the_size_of_large_folders_nor_later_folders_cost_anything():
    small, large = folders([100] * 50), folders([1000] * 100)
    assert small.list(40) == large.list(40)
    assert (small.reads, small.keys) == (large.reads, large.keys)
    assert large.reads <= 40
    assert large.keys <= 10 * 40


def test_reads_grow_again_behind_large_folders():
    store = folders([500] * 5 + [10] * 500)
    assert len(store.list()) == 505
    assert store.reads < 30


@pytest.mark.parametrize("seed", range(5))
def test_pages_add_up_to_the_top_level(seed):
    rng = random.Random(seed)
    sizes = rng.choices([0, 0, 1, 3, 20, 70, 300], k=100)
    names = [f"{at}/{number}" if size else f"{at}" for at, size in enumerate(sizes) for number in range(size or 1)]
    store, listed = CountingStore(names), []
    while page := store.list(rng.choice((1, 7, 50)), listed[-1] + "\0" if listed else ""):
        listed += page
    assert listed == sorted({"".join(name.partition("/")[:2]) for name in names})
