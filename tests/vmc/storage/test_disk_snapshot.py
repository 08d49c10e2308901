"""A disk is copied as of one moment while its guest writes, and a failover does not wait for that."""

import asyncio
import itertools

import pytest
from nbd_client import NbdClient
from pool_rig import serving, two_servers

from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.snapshots.operations import read_spec

pytestmark = pytest.mark.usefixtures("long_leases")

SIZE = 16 << 20
SECTORS = range(100, SIZE // 512, 256)


async def copy(pool):
    spec, _ = await read_spec(pool.client, "web")
    async with open_disk(pool.client, spec, None) as disk:
        return b"".join([await disk.read("", offset, 1 << 20) for offset in range(0, SIZE, 1 << 20)])


async def check_one_moment(pool):
    """The guest counts, from the end of the disk to its beginning: a copy has the last numbers, without a gap."""
    async with NbdClient(pool.address, "web-01234567.g1") as guest:
        copying = None
        for number, sector in enumerate(itertools.cycle(reversed(SECTORS)), 1):
            await guest.write(sector, number.to_bytes(8))
            if number == len(SECTORS):
                copying = asyncio.create_task(copy(pool))
            if copying is not None and copying.done():
                break
    disk = copying.result()
    found = sorted(int.from_bytes(disk[sector * 512 : sector * 512 + 8]) for sector in SECTORS)
    assert found == list(range(found[0], found[0] + len(SECTORS)))
    assert 0 < found[0] <= found[-1] < number


def test_a_copy_is_point_in_time_with_and_without_a_secondary(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path, disk_bytes=SIZE) as (first, second):
            await check_one_moment(first)
            second.process.stop()
            await first.copies("web", lambda copies: not copies.in_sync)
            await check_one_moment(first)
            second.process.start()
            await first.copies("web", lambda copies: copies.in_sync)

    asyncio.run(main())


def test_a_copy_survives_failovers_of_its_vm(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web", disk_bytes=SIZE)
            await pool.owner("web", generation := 1)
            await pool.proof("web", 1)
            copying = asyncio.create_task(copy(pool))
            while not copying.done():
                await pool.owner("web", generation := generation + 1)
                await pool.proof("web", generation)
            assert copying.result() == pool.disk("web").read_bytes()

    asyncio.run(main())
