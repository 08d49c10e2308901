"""A disk is copied as of one moment while its guest writes, and a failover does not wait for that."""

import asyncio
import itertools

from nbd_client import NbdClient
from pool_rig import serving, two_servers

from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.service.images import image_servers, receive_disk
from plasmacloud.vmc.storage.images.provisioning import make_disk

SIZE = 64 << 20
SECTORS = range(100, SIZE // 512, 1024)


async def copy(pool, directory):
    with (directory / "copy.qcow2").open("wb") as file:
        (places,) = (await image_servers(pool.client)).values()
        await receive_disk(places, "web-01234567", file)
        file.flush()
        await make_disk(find_qemu(), directory, "copy", 0, directory / "raw", progress=print, lock=file.fileno())
    return (directory / "raw").read_bytes()


async def check_one_moment(pool, directory):
    """The guest counts, from the end of the disk to its beginning: a copy has the last numbers, without a gap."""
    async with NbdClient(pool.address, "web-01234567.g1") as guest:
        copying = None
        for number, sector in enumerate(itertools.cycle(reversed(SECTORS)), 1):
            await guest.write(sector, number.to_bytes(8))
            if number == len(SECTORS):
                copying = asyncio.create_task(copy(pool, directory))
            if copying is not None and copying.done():
                break
    disk = copying.result()
    found = sorted(int.from_bytes(disk[sector * 512 : sector * 512 + 8]) for sector in SECTORS)
    assert found == list(range(found[0], found[0] + len(SECTORS)))
    assert 0 < found[0] <= found[-1] < number


def test_a_copy_is_of_one_moment_with_and_without_a_secondary(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path, disk_bytes=SIZE) as (first, second):
            await check_one_moment(first, tmp_path)
            assert "sent a copy of a disk" in first.log()
            second.process.stop()
            await first.copies("web", lambda copies: not copies.in_sync)
            await check_one_moment(first, tmp_path)
            second.process.start()
            await first.copies("web", lambda copies: copies.in_sync)

    asyncio.run(main())


def test_a_copy_survives_failovers_of_its_vm(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web", disk_bytes=SIZE)
            await pool.owner("web", generation := 1)
            await pool.proof("web", 1)
            copying = asyncio.create_task(copy(pool, tmp_path))
            while not copying.done():
                await pool.owner("web", generation := generation + 1)
                await pool.proof("web", generation)
            assert copying.result() == pool.disk("web").read_bytes()

    asyncio.run(main())
