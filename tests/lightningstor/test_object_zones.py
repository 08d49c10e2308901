"""Copies and shards spread across zones, and a write is acknowledged only when it would survive a zone."""

import asyncio
from collections import Counter

import msgspec
import pytest
from vm_cluster import MemoryStore

from plasmacloud.base.errors import PlasmaError
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blob_writer import BlobWriter
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.data.repair_plan import plan_repair, zones_needed
from plasmacloud.lightningstor.data.stripe_writer import StripeWriter
from plasmacloud.lightningstor.data.stripes import CODED_FROM_BYTES
from plasmacloud.lightningstor.layout import DiskLayout


class Disks:
    """One server with one disk for each given zone. Those in the zone y answer only when ``far`` is resolved."""

    def __init__(self, zones):
        store = MemoryStore()
        for name, zone in zip("123456789", zones, strict=False):
            disk = records.ObjectDisk(id=name, server=name, path="", size_bytes=1, zone=zone)
            server = records.ObjectServer(name=name, url="", peer="", free_bytes={name: 1})
            store.put(records.DISKS + name, msgspec.json.encode(disk))
            store.put(records.SERVERS + name, msgspec.json.encode(server))
        self.layout, self.local, self.written, self.far, self.memory = DiskLayout(store.view), {}, [], None, self

    def join(self, parts, _length):
        return b"".join(parts)

    async def put(self, disk, *_):
        if disk.zone == "y" and not await self.far:
            raise PlasmaError("unreachable")
        self.written.append(disk.zone)
        return None, b""

    ask = put


async def run_ready_tasks():
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize("reachable", [True, False])
def test_a_majority_in_one_zone_waits_for_the_other_zone(reachable):
    async def story():
        disks = Disks("xxxxy")
        disks.far = asyncio.get_running_loop().create_future()
        writer = StripeWriter(disks, 3)
        stripe = writer.write(bytes(20), [b"data"], coded=False)
        entry = asyncio.create_task(CatalogCopies(disks, 3).write([]))
        await run_ready_tasks()
        assert (disks.written, stripe.done(), entry.done()) == (["x"] * 4, False, False)
        disks.far.set_result(reachable)
        await run_ready_tasks()
        assert (stripe.result(), entry.result(), writer.short_writes) == (None, True, not reachable)

    asyncio.run(story())


@pytest.mark.parametrize(
    ("zones", "pieces"), [("aaaabbcc", [2, 2, 2]), ("aaabbb", [1, 2]), ("aaaabc", [1, 1, 1]), ("aaaaaa", [6])]
)
def test_erasure_coding_is_not_used_where_copies_would_survive_a_zone_and_shards_would_not(zones, pieces):
    async def story():
        disks = Disks(zones)
        blob = BlobWriter(StripeWriter(disks, 3), None, disks.layout)
        blob.add(bytes(CODED_FROM_BYTES))
        await blob.finish()
        await run_ready_tasks()
        assert sorted(Counter(disks.written).values()) == pieces

    asyncio.run(story())


def test_the_healer_moves_one_copy_to_the_other_zone():
    layout = Disks("aaab").layout
    disks = list(layout.disks.values())
    held = [(disk, 0) for disk in disks[:3]]
    plan = plan_repair([0, 0, 0], held, disks, layout.free_bytes, ())
    assert (plan.make, plan.surplus) == ([(disks[3], 0)], held[2:])
    assert (zones_needed(held, 1), zones_needed(plan.keep + plan.make, 1)) == (["a"], [])
