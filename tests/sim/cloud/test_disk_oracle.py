"""The oracle's judgement of a copy that was made while its guest kept reading and writing."""

import asyncio
import math

import pytest

from plasmacloud.sim.cloud.oracle import IMAGE, DiskOracle, labelled
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.violation import Violation

FIRST, SECOND = labelled("first", 4096, 512), labelled("second", 8192, 512)
FLIPPED = b"c" + IMAGE[1:512]


def check_copy(changes):
    """Let a guest write, read a doubtful block with a flipped bit, and write again. Then judge a changed image."""
    kernel, guest, copy = Kernel(1), object(), bytearray(IMAGE.ljust(256 << 10, b"\0"))
    for offset, data in changes.items():
        copy[offset : offset + len(data)] = data

    async def main():
        oracle = DiskOracle("db")
        oracle.doubtful_until_s[0] = math.inf
        for step in (
            lambda: oracle.flush([oracle.begin_write(guest, 0, 4096, FIRST)]),
            lambda: oracle.check_read(guest, 0, FLIPPED),
            lambda: oracle.flush([oracle.begin_write(guest, 0, 8192, SECOND)]),
        ):
            await asyncio.sleep(1)
            step()
        oracle.check_copy("the copy", {0: bytes(copy)}, 0.0, kernel.world.now_s)

    kernel.run(main)


def test_a_copy_may_predate_the_read_that_reveals_its_doubtful_block():
    check_copy({0: FLIPPED})


def test_a_copy_with_a_later_write_must_have_the_earlier_one():
    check_copy({4096: FIRST, 8192: SECOND})
    with pytest.raises(Violation, match="offset 4096"):
        check_copy({8192: SECOND})


def settle_after_promotion(*, is_flushed, has_crashed):
    """Promote a replica that has the guest's last write, and let it return to the earlier content."""
    later = labelled("later", 4096, 512)

    async def main():
        oracle, guest = DiskOracle("db"), object()
        oracle.flush([oracle.begin_write(guest, 0, 4096, FIRST)])
        await asyncio.sleep(1)
        oracle.flush([oracle.begin_write(guest, 0, 4096, later)] * is_flushed)
        await asyncio.sleep(1)
        oracle.allow_return_to(0.5)
        oracle.adopt({4096: later}, has_crashed=has_crashed)
        oracle.check_replica("the replica", {4096: later})
        oracle.check_replica("the replica", {4096: FIRST})

    Kernel(1).run(main)


def test_a_promoted_replica_may_lose_only_an_unflushed_write_and_only_after_a_crash():
    settle_after_promotion(is_flushed=False, has_crashed=True)
    for is_flushed in (False, True):
        with pytest.raises(Violation, match="flushed-write-kept"):
            settle_after_promotion(is_flushed=is_flushed, has_crashed=is_flushed)
