"""Recovery with real storage servers: damaged files, reused names, old connections and unfinished rollbacks."""

import asyncio
import os
import shutil

import pytest
from nbd_client import SECTOR, Gone, NbdClient, is_open
from pool_rig import UUID, VOLUME_BYTES, guest, replicated, serving

from plasmacloud.vmc.model.records import Volume, export_name
from plasmacloud.vmc.storage.nbd import PULSE
from support.cli import Cli
from support.wait import wait_until_async

LAST_SECTOR = VOLUME_BYTES // SECTOR - 1


def data_file(pool):
    return pool.disk("web").with_stem(f"{pool.disk('web').stem}@data")


async def write_last_sectors(pool, generation):
    async with guest(pool, generation=generation) as volumes:
        for volume in volumes:
            await volume.write(LAST_SECTOR, b"flushed")
            await volume.flush()


@pytest.mark.parametrize("damage", ["truncated", "older directory"])
def test_a_damaged_primary_is_repaired_from_its_secondary(store, tmp_path, damage):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            shutil.copytree(first.disk("web").parent, tmp_path / "older")
            await first.owner("web", 2)
            await write_last_sectors(first, 2)
            first.process.kill()
            second.process.kill()
            if damage == "truncated":
                os.truncate(first.disk("web"), SECTOR)
            else:
                shutil.rmtree(first.disk("web").parent)
                (tmp_path / "older").rename(first.disk("web").parent)
            first.process.start()
            await first.copies("web", lambda copies: copies.server == second.server_name())
            second.process.start()
            await first.copies("web", lambda copies: copies.in_sync)
            for pool in (first, second):
                assert pool.disk("web").read_bytes()[LAST_SECTOR * SECTOR :].startswith(b"flushed")

    asyncio.run(main())


def test_a_returning_secondary_keeps_nothing_of_a_deleted_volume_of_the_same_name(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            await write_last_sectors(first, 1)
            second.process.stop()
            await first.spec("web", volumes=(Volume(name="data", size_bytes=VOLUME_BYTES, deleted=True),))
            await wait_until_async(lambda: not data_file(first).exists())
            await first.spec("web", volumes=(Volume(name="data", size_bytes=1 << 20),))
            await first.copies("web", lambda copies: copies.volumes and not copies.in_sync)
            second.process.start()
            await first.copies("web", lambda copies: copies.in_sync)
            assert data_file(second).stat().st_size == 1 << 20

    asyncio.run(main())


def test_the_command_in_the_status_starts_a_disk_that_has_lost_a_volume(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web", disk_bytes=VOLUME_BYTES, volumes=(Volume(name="data", size_bytes=VOLUME_BYTES),))
            await pool.owner("web", 1)
            await write_last_sectors(pool, 1)
            pool.process.stop()
            data_file(pool).unlink()
            pool.process.start()
            problem = (await pool.export("web", lambda export: export.data_missing)).problem
            Cli("--endpoints", store).ok(*problem.partition(": plasma ")[2].split())
            await pool.proof("web", 2)
            await pool.owner("web", 3)
            async with guest(pool, generation=3) as (root, data):
                assert (await root.read(LAST_SECTOR)).startswith(b"flushed")
                assert await data.read(LAST_SECTOR) == bytes(SECTOR)

    asyncio.run(main())


@pytest.mark.parametrize("old_has_written", [False, True])
def test_an_old_connection_cannot_write_after_its_successor(store, tmp_path, old_has_written):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 1)
            name = (await pool.proof("web", 1)).name
            async with NbdClient(pool.address, name) as old, NbdClient(pool.address, name) as new:
                if old_has_written:
                    await old.write(0, b"first")
                await new.write(0, b"second")
                with pytest.raises(Gone):
                    await old.write(0, b"first")
                assert (await new.read(0)).startswith(b"second")

    asyncio.run(main())


def test_a_restart_does_not_export_a_disk_whose_rollback_is_unfinished(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 1)
            await pool.proof("web", 1)
            await pool.spec("web", rollback="unavailable")
            await pool.owner("web", 2)
            await pool.export("web", lambda export: export.problem)
            pool.process.stop()
            pool.process.start()
            await wait_until_async(lambda: pool.log().count("serving disks") == 2, explain=pool.log)
            assert await is_open(pool.address, PULSE)
            assert not await is_open(pool.address, export_name("web", UUID, 2))

    asyncio.run(main())
