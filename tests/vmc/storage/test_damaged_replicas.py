"""Recovery with real storage servers: damaged files, reused names, old connections and unfinished rollbacks."""

import asyncio
import json
import os
import shutil
from unittest.mock import Mock

import msgspec
import pytest
from nbd_client import SECTOR, Gone, NbdClient, is_open
from pool_rig import UUID, VOLUME_BYTES, guest, replicated, serving

from plasmacloud.client import Client
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, Volume, export_name
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service.adoption import list_orphans
from plasmacloud.vmc.service.snapshots.operations import read_spec
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.server.serials import SERIALS
from plasmacloud.vmc.storage.builtin.snapshots.manager import SnapshotManager
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from plasmacloud.vmc.storage.shared.nbd.client import PULSE
from support.cli import Cli
from support.wait import DEADLINE_S, wait_until_async

LAST_SECTOR = VOLUME_BYTES // SECTOR - 1


def data_file(pool):
    return pool.disk("web").with_stem(f"{pool.disk('web').stem}@data")


async def write_last_sectors(pool, generation):
    async with guest(pool, generation=generation) as volumes:
        for volume in volumes:
            await volume.write(LAST_SECTOR, b"flushed")
            await volume.flush()


@pytest.mark.parametrize("damage", ["truncated", "older directory", "older serial", "unreadable metadata"])
def test_a_damaged_primary_is_repaired_from_its_secondary(store, tmp_path, damage):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            serials, generation = SERIALS + first.server_name(), 1 if damage == "older serial" else 2
            shutil.copytree(first.disk("web").parent, tmp_path / "older", ignore=shutil.ignore_patterns("*.new"))
            copied = json.loads((tmp_path / "older" / first.disk("web").name).with_suffix(".json").read_text())
            await first.owner("web", generation)
            await write_last_sectors(first, generation)

            async def has_newer_serial():
                reported = [json.loads(record.value) for record in await first.client.get(serials)]
                return any(serial > copied["serial"] for each in reported for serial in each.values())

            if damage == "older serial":
                await wait_until_async(has_newer_serial)
            first.process.kill()
            second.process.kill()
            if damage == "truncated":
                os.truncate(first.disk("web"), SECTOR)
            elif damage == "unreadable metadata":
                first.disk("web").with_suffix(".json").write_bytes(b"\xff" * 1000)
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


def test_diverged_replicas_are_kept_until_the_command_in_the_status_chooses_one(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            backup = [(await first.client.get(prefix, prefix=True)).first for prefix in (COPIES, EXPORTS)]
            first.process.stop()
            await first.export("web", lambda export: export.address == second.address)
            await write_last_sectors(first, 1)
            second.process.stop()
            for record in backup:
                await first.client.put(record.key, record.value)
            first.process.start()
            await first.copies("web", lambda copies: not copies.in_sync)
            second.process.start()
            await first.copies("web", lambda copies: copies.diverged)
            command = f"pool promote web --server {second.server_name()} --accept-data-loss"
            assert command in " ".join(first.cli.ok("vm", "show", "web").split())
            assert f"that on {first.server_name()}, and would restart" in first.cli.fails(*command.split()[:-1])
            first.cli.ok(*command.split())
            await first.proof("web", 2)
            await first.owner("web", 3)
            await first.copies("web", lambda copies: copies.in_sync and not copies.diverged)
            assert first.disk("web").read_bytes()[LAST_SECTOR * SECTOR :].startswith(b"flushed")

    asyncio.run(main())


def test_a_vm_that_the_store_has_forgotten_is_adopted_under_a_free_name(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            volumes = (Volume(name="data", size_bytes=VOLUME_BYTES),)
            await pool.spec("web", disk_bytes=VOLUME_BYTES, volumes=volumes, cpus=2, hardware=3)
            await pool.owner("web", 1)
            await write_last_sectors(pool, 1)
            await wait_until_async(pool.disk("web").with_suffix(".vm").exists)
            for prefix in (OWNERS, COPIES, EXPORTS):
                await pool.client.delete(prefix, prefix=True)
            await pool.spec("web", uuid="f" * 16)
            (orphan,) = await wait_until_async(lambda: list_orphans(pool.client), explain=pool.log)
            assert orphan.disk in pool.cli.ok("pool", "adopt")
            assert "--as NAME" in pool.cli.fails("pool", "adopt", orphan.disk)
            pool.cli.ok("pool", "adopt", orphan.disk, "--as", "back")
            spec, _ = await read_spec(pool.client, "back")
            assert (spec.cpus, spec.running, await list_orphans(pool.client)) == (2, False, [])
            await pool.owner("back", 3)
            async with guest(pool, "back", 3) as (_, data):
                assert (await data.read(LAST_SECTOR)).startswith(b"flushed")

    asyncio.run(main())


def test_a_truncated_snapshot_is_refused_and_counts_as_missing(store, tmp_path):
    async def main():
        async with Client([store], timeout=DEADLINE_S) as client:
            snapshot = Snapshot(id="0" * 16, name="s", uuid=UUID, disk="d", pool="p", taker="a", sizes={"": 2 * SECTOR})
            await client.put(snapshot.key, msgspec.json.encode(snapshot))
            files = SnapshotFiles(tmp_path)
            files.begin(snapshot.id, "d")
            files.path(snapshot.id, "", draft=True).write_bytes(bytes(SECTOR))
            files.publish(snapshot.id)
            directory = Mock(directory=tmp_path, drives=files.drives)
            with pytest.raises(ImageRefused, match="truncated"):
                await SnapshotManager(client, "p", "a", Mock(files=directory), {}).source("d", f"1:{snapshot.id}")
            assert files.stored({snapshot.id: snapshot.sizes}) == {snapshot.id: ("d", frozenset())}

    asyncio.run(main())
