"""A ranged GET returns the right bytes at the edges of checksum blocks, shards and stripes."""

import random

import pytest
from memory_objects import Objects

from plasmacloud.lightningstor.data.block_checksums import BLOCK_BYTES
from plasmacloud.lightningstor.data.stripes import DATA_SHARDS, STRIPE_BYTES
from support.boundaries import ranges_at
from support.memory_store import asynchronous


@pytest.mark.parametrize("machines", ["a", "abcdef"], ids=["copies", "shards"])
@asynchronous
async def test_a_range_that_begins_ends_or_crosses_at_a_boundary_is_exact(tmp_path, machines):
    data = random.Random(0).randbytes(STRIPE_BYTES + BLOCK_BYTES + 7)
    async with Objects(tmp_path, machines) as objects:
        await objects.s3.ok("PUT /data/key", data)
        for edge in (0, BLOCK_BYTES, STRIPE_BYTES // DATA_SHARDS, STRIPE_BYTES, len(data)):
            for offset, length in ranges_at([edge], len(data), (1, BLOCK_BYTES)):
                answer = await objects.s3.ok("GET /data/key", b"", {"range": f"bytes={offset}-{offset + length - 1}"})
                assert answer.body == data[offset : offset + length], (offset, length)
