"""No acknowledged correction is lost through a store that has missed a split or a merge."""

import asyncio
import contextlib

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from memory_flaredb import MemoryStore, region
from msgspec.structs import replace

from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.jobs.region_merge import merge_regions
from plasmacloud.flaredb.labels import SLOTS, make_key, slot_of
from plasmacloud.flaredb.node import sample_writer
from plasmacloud.flaredb.storage import checkpoints

KEYS = [make_key({"__name__": "price", "item": str(number)}) for number in range(16)]
HALVES = region(1, 0, SLOTS // 2), region(2, SLOTS // 2)


async def correct(store, value, keys=KEYS):
    await store.write("t", [(key, 1000, value) for key in keys])


@settings(max_examples=40)
@given(st.lists(st.sampled_from(["split", "merge", "copy", "cut", "heal", "first", "second"]), min_size=8, max_size=16))
@example(["second", "cut", "split", "first", "second"])
@example(["cut", "split", "first", "merge", "second", "copy"])
@example(["split", "first", "merge", "copy", "cut", "split", "first", "second"])
def test_the_last_acknowledged_write_wins(steps):
    async def main():
        first = await MemoryStore().create("t")
        second, acknowledged = MemoryStore(first), 0
        await correct(first, 0)
        for number, step in enumerate(steps, 2):
            low, *others = regions = first.router.tenant("t").regions
            merging = any(each.first == each.end for each in regions)
            if step == "split" and not merging and low.end > 1:
                halves = replace(low, end=low.end // 2), region(number, low.end // 2, low.end)
                await first.change("t", regions=(*halves, *others))
            elif step == "merge" and others and not merging:
                end = others[0].end
                await first.change("t", regions=(replace(low, end=end), replace(others[0], first=end), *others[1:]))
            elif step == "copy":
                await merge_regions(first, first.router, first.writer)
            elif step in ("cut", "heal"):
                second.stale_map = second.map if step == "cut" else None
            elif step in ("first", "second"):
                store = first if step == "first" else second
                with contextlib.suppress(RegionUnavailable):
                    await correct(store, number)
                    acknowledged = number
                assert acknowledged == number or merging or store.stale_map
            assert (await first.query("t", f"count(price >= {acknowledged})", 1000))[0] == {b"": len(KEYS)}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sample_writer, "DEADLINE_S", 0)  # A store that is cut off would retry in vain.
        asyncio.run(main())


def test_the_fence_survives_a_restart_and_is_lifted_after_a_restore_of_chainfire(tmp_path):
    async def main():
        first = await MemoryStore().create("t")
        second, (member,) = MemoryStore(first), region(1).members
        second.stale_map = second.map
        await first.change("t", regions=HALVES)
        await correct(first, 1, [key for key in KEYS if slot_of(key) >= SLOTS // 2])
        checkpoints.CheckpointWriter(first.regions[member], GroupState(sequence=0, applied=9), None).write(tmp_path)
        first.regions[member] = checkpoints.load(tmp_path, checkpoints.read_checkpoint(tmp_path))
        with pytest.raises(RegionUnavailable, match="have changed"):
            await correct(second, 2)
        await first.change("t", regions=(region(1),))
        await correct(first, 3)
        await correct(second, 4)
        assert (await first.query("t", "min(price)", 1000))[0] == {b"": 4}

    asyncio.run(main())
