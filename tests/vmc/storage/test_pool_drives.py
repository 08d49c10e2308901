"""Real storage servers move a volume between drives, and rebuild it when its drive disappears."""

import asyncio

import pytest
from pool_rig import Pool, guest

from plasmacloud.client import Client
from plasmacloud.vmc.model.records import Phase, Volume
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.service.requests.pool_requests import DriveDrain, drain_drive
from support.wait import DEADLINE_S, wait_until_async

pytestmark = pytest.mark.usefixtures("long_leases")

MIB = 1 << 20


def start_with_drives(pool):
    drives = [pool.directory / name for name in ("hdd1", "hdd2")]
    for drive in drives:
        drive.mkdir()
    pool.process = pool.server(f"--drive=ssd:{pool.directory}/pool", *(f"--drive=hdd:{drive}" for drive in drives))
    pool.process.start()


async def hdd_of_data(pool, other_than=None):
    """Wait until the server reports the data volume on a hard disk, and return that drive."""

    async def look():
        server = (await read_replica_status(pool.client)).servers.get(pool.server_name())
        drive = server and server.drive_of("web-01234567", "data")
        return drive and drive.drive_class == "hdd" and drive.path != other_than and drive.path

    return await wait_until_async(look, explain=pool.log)


def test_a_volume_changes_its_class_is_drained_and_survives_the_loss_of_its_drive(store, tmp_path):
    async def ask_for(pool, drive_class):
        await pool.spec(
            "web", disk_class="ssd", volumes=(Volume(name="data", size_bytes=MIB, drive_class=drive_class),)
        )

    async def scenario(first, second):
        start_with_drives(first)
        await ask_for(first, "ssd")
        await first.owner("web", 1)
        async with guest(first) as (root, data):
            await first.owner("web", 1, phase=Phase.RUNNING)
            await root.write(9, b"root")
            await data.write(1, b"on the ssd")
            await ask_for(first, "hdd")
            drained = await hdd_of_data(first)
            await drain_drive(first.client, DriveDrain(server=first.server_name(), path=drained))
            lost = await hdd_of_data(first, other_than=drained)
            await data.write(2, b"after two moves")
        start_with_drives(second)
        await first.copies("web", lambda copies: copies.in_sync)
        await hdd_of_data(second)

        (tmp_path / lost).rename(tmp_path / "unplugged")
        assert await hdd_of_data(first, other_than=lost) == drained, "a draining drive is the last resort"
        await first.copies("web", lambda copies: copies.in_sync)
        for pool in (first, second):
            content = pool.disk("web").with_stem("web-01234567@data").read_bytes()
            assert b"on the ssd" in content
            assert b"after two moves" in content
            assert b"root" in pool.disk("web").read_bytes()

    async def main():
        async with Client([store], timeout=DEADLINE_S) as client:
            first = Pool(client, tmp_path)
            second = first.second()
            try:
                await scenario(first, second)
            finally:
                first.process.stop()
                second.process.stop()

    asyncio.run(main())
