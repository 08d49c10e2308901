"""An incremental backup of two volumes on real storage servers, across the death of the primary."""

import asyncio
import random

import pytest
from pool_rig import guest, replicated
from replica_rig import flip

from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.vmc.model.records import VMS, VmSpec, decode_record
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.storage.builtin.engine import change_log

SIZE, BLOCK = 16 << 20, 64 << 10


@pytest.mark.extended
def test_changing_one_percent_costs_at_most_two_percent_after_a_failover(store, tmp_path, monkeypatch):
    chance, place, key = random.Random(1), FolderDestination(tmp_path / "backups"), bytes(32)
    contents = {"": bytearray(SIZE), "data": bytearray(SIZE)}

    async def write(connections, blocks):
        for content, connection in zip(contents.values(), connections, strict=True):
            for block in blocks:
                content[block * BLOCK : (block + 1) * BLOCK] = data = chance.randbytes(BLOCK)
                await connection.fill(block * BLOCK // 512, data)

    async def main():
        async with replicated(store, tmp_path, SIZE) as (first, second):
            source, settings = VmSource("web", None), {"machine": "n1", "key": key, "trial": True, "keep": 1}
            async with guest(first) as connections:
                await write(connections, range(SIZE // BLOCK))
                full = await take_backup(first.client, place, source, **settings)
                await write(connections, chance.sample(range(SIZE // BLOCK), SIZE // BLOCK // 100))
            first.process.kill()
            later = await take_backup(first.client, place, source, **settings)
            # The weekly comparison meets a block that has gone bad, and of which only the backup has an intact copy.
            monkeypatch.setattr("plasmacloud.backup.chunks.volume_writer.has_turn", lambda *_: True)
            flip(second.disk("web"), 5 * BLOCK)
            compared = await take_backup(first.client, place, source, **settings)
        assert (compared.read_bytes, compared.compared_bytes) == (BLOCK, 2 * SIZE - BLOCK)
        assert (compared.proven, compared.warning, compared.size_bytes < BLOCK) == (True, "", True)
        print(f"read {later.read_bytes / full.data_bytes:.2%}, stored {later.size_bytes / full.data_bytes:.2%}")
        assert (full.read_bytes, later.proven) == (2 * SIZE, True)
        assert 0 < later.read_bytes <= later.size_bytes <= 0.02 * 2 * SIZE
        async with open_chunks(place, compared, key, "vms/web") as reader:
            for volume, content in contents.items():
                assert b"".join([piece async for piece in reader.read(volume)]) == content

    asyncio.run(main())


@pytest.mark.extended
def test_a_rare_job_stores_only_the_changes_after_a_frequent_one_has_evicted_its_checkpoint(store, tmp_path):
    place, data = FolderDestination(tmp_path / "monthly"), bytearray(random.Random(2).randbytes(16 * BLOCK))

    async def main():
        async with replicated(store, tmp_path, len(data)) as (first, _), guest(first) as (root, _):
            source, settings = VmSource("web", None), {"machine": "n1", "key": None, "trial": True, "keep": 1}
            await root.fill(0, bytes(data))
            await take_backup(first.client, place, source, **settings)
            data[BLOCK : 2 * BLOCK] = data[:BLOCK]
            await root.fill(BLOCK // 512, bytes(data[:BLOCK]))
            spec = decode_record((await first.client.get(VMS + "web")).first.value, VmSpec)
            for _ in range(change_log._KEPT):  # Each of the other job's backups pins a checkpoint like this.
                async with open_disk(first.client, spec, None) as disk:
                    await disk.extents("")
            later = await take_backup(first.client, place, source, **settings)
        assert "does not know the changes" in later.full_read
        assert (later.proven, later.read_bytes, later.compared_bytes) == (True, BLOCK, 15 * BLOCK)
        assert later.size_bytes < 2 * BLOCK
        async with open_chunks(place, later, None, "vms/web") as reader:
            assert b"".join([piece async for piece in reader.read("")]) == data

    asyncio.run(main())
