"""What the controller and the service layer may expect of any pool. The test writes the controller's records."""

import asyncio
import contextlib
import functools

import pytest
from msgspec.structs import replace
from nbd_client import SECTOR, Gone, NbdClient
from pool_rig import UUID, Pool
from rbd_servers import administrator, connect_as, rbd_servers

from plasmacloud.client import Client
from plasmacloud.guests import ticker
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, Phase, Volume, export_name
from plasmacloud.vmc.model.storage_records import ROOT, disk_name, volume_export_name
from plasmacloud.vmc.service.adoption import adopt_disk
from plasmacloud.vmc.service.vms import VmError, read_inventory
from plasmacloud.vmc.storage.shared.ceph.disk_record import register_guest, update_record
from plasmacloud.vmc.storage.shared.ceph.librados import CephError
from plasmacloud.vmc.storage.shared.ceph.librbd import open_image
from support.wait import DEADLINE_S, wait_until_async

MIB = 1 << 20
REFUSED = (Gone, CephError)


class RbdClient:
    def __init__(self, image):
        self._image = image

    async def read(self, sector):
        return await asyncio.to_thread(self._image.read, sector * SECTOR, SECTOR)

    async def write(self, sector, data):
        await asyncio.to_thread(self._image.write, sector * SECTOR, data.ljust(SECTOR, b"\0"))


@contextlib.asynccontextmanager
async def connect_rbd(admin, export, volume=ROOT):
    namespace, name = export.rbd.images[volume]
    with connect_as(admin, export.rbd.user) as guest, open_image(guest, name, namespace) as image:
        register_guest(admin, export.rbd.disk, export.generation, [guest.address])
        yield RbdClient(image)


@contextlib.asynccontextmanager
async def built_in_pool(pool, _request):
    pool.process.start()
    try:
        yield lambda export, volume=ROOT: NbdClient(export.address, volume_export_name(export.name, volume))
    finally:
        pool.process.stop()


@contextlib.asynccontextmanager
async def rbd_pool(pool, request):
    pool.log = str  # Its servers log to the test's own output.
    with administrator(request.getfixturevalue("ceph")) as admin:
        async with rbd_servers(pool.client, admin.config, pool.directory):
            yield functools.partial(connect_rbd, admin)


@pytest.mark.parametrize("implementation", [built_in_pool, rbd_pool])
def test_a_pool_keeps_the_contract_through_the_life_of_a_disk(implementation, vm_store, tmp_path, request):
    async def run():
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client:
            await client.delete("/", prefix=True)
            pool = Pool(client, tmp_path)
            async with implementation(pool, request) as connect:
                for clause in (creates, fences, changes_volumes, survives_a_restore, closes, deletes, reports_problems):
                    await clause(pool, connect)

    asyncio.run(run())


def test_a_vm_that_the_store_has_lost_is_adopted_from_ceph(ceph, vm_store, tmp_path):
    async def run(admin):
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client:
            await client.delete("/", prefix=True)
            pool, disk = Pool(client, tmp_path), disk_name("lost", UUID)
            pool.log = str
            async with rbd_servers(client, admin.config, tmp_path, ["h1"]):
                await pool.spec("lost", cpus=3)
                await pool.owner("lost", 4)
                before = await pool.proof("lost", 4)
                await wait_until_async(lambda: admin.read(f"definition.{disk}"))
            await client.delete("/", prefix=True)
            async with rbd_servers(client, admin.config, tmp_path, ["h2"]):
                await wait_until_async(lambda: adopt_disk(client, disk, "found"), tolerate=VmError)
                assert (await pool.proof("found", 5)).closed == (before.name,)
                await pool.owner("found", 6, "h2")
                assert (await pool.proof("found", 6)).rbd.images == before.rbd.images
                assert (await read_inventory(client)).vms["found"].spec.cpus == 3

    with administrator(ceph) as admin:
        asyncio.run(run(admin))


def test_a_generation_that_a_restored_store_assigns_again_is_fenced_first(ceph, vm_store, tmp_path):
    async def run(admin):
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client, contextlib.AsyncExitStack() as stack:
            await client.delete("/", prefix=True)
            pool = Pool(client, tmp_path)
            pool.log = str
            async with rbd_servers(client, admin.config, tmp_path, ["h1"]):
                await pool.spec("twice", disk_bytes=MIB)
                await pool.owner("twice", 2, "h1")
                before = await pool.proof("twice", 2)
            forgotten = await stack.enter_async_context(connect_rbd(admin, before))
            await forgotten.write(100, b"acknowledged")
            update_record(admin, before.rbd.disk, lambda record: replace(record, store_id=record.store_id ^ 1))
            await client.delete(EXPORTS + "twice")
            await pool.owner("twice", 2, "h2")
            async with rbd_servers(client, admin.config, tmp_path, ["h2"]):
                after = await pool.proof("twice", 2)
                with pytest.raises(REFUSED):
                    await forgotten.write(100, b"late")
                async with connect_rbd(admin, after) as successor:
                    await successor.write(101, b"successor")
                    assert (await successor.read(100)).rstrip(b"\0") == b"acknowledged"

    with administrator(ceph) as admin:
        asyncio.run(run(admin))


async def opened(pool, generation, host):
    await pool.owner("web", generation, host)
    return await pool.export("web", lambda export: export.generation == generation and export.name)


async def creates(pool, connect):
    async def advertises_its_images():
        record = (await read_inventory(pool.client)).pools.get("default")
        return record and "ticker" in record.images

    await wait_until_async(advertises_its_images)
    await pool.spec("web", disk_bytes=4 * MIB)
    async with connect(await opened(pool, 1, "h1")) as guest:
        assert await guest.read(0) == ticker.IMAGE[:SECTOR]
    await pool.copies("web", lambda copies: copies.size_bytes == 4 * MIB)


async def fences(pool, connect):
    first = await opened(pool, 1, "h1")
    async with connect(first) as writer, connect(first) as idle:
        await writer.write(100, b"acknowledged")
        second = await opened(pool, 2, "h2")
        assert export_name("web", UUID, 1) in second.closed
        async with connect(second) as successor:
            await successor.write(101, b"successor")
            for old in (writer, idle):
                with pytest.raises(REFUSED):
                    await old.write(100, b"late")
            assert (await successor.read(100)).rstrip(b"\0") == b"acknowledged"
    with pytest.raises(REFUSED):
        await connect(first).__aenter__()


async def changes_volumes(pool, connect):
    await pool.spec("web", disk_bytes=8 * MIB, volumes=(Volume(name="data", size_bytes=MIB),))
    export = await pool.export("web", lambda export: export.volumes == {ROOT: 8 * MIB, "data": MIB})
    async with connect(export, "data") as guest:
        assert await guest.read(0) == bytes(SECTOR)
        await guest.write(0, b"data")
    await pool.spec("web", disk_bytes=8 * MIB, volumes=(Volume(name="data", deleted=True),))
    await pool.export("web", lambda export: export.volumes == {ROOT: 8 * MIB})


async def survives_a_restore(pool, connect):
    """A store that asks for an ended generation is told the latest one."""
    await pool.owner("web", 1, "h1")
    await pool.client.delete(EXPORTS + "web")
    assert (await pool.export("web", lambda export: export.generation)).generation == 2
    async with connect(await opened(pool, 3, "h1")) as guest:
        assert (await guest.read(101)).rstrip(b"\0") == b"successor"


async def closes(pool, connect):
    async with connect(await opened(pool, 3, "h1")) as guest:
        await pool.owner("web", 3, "", Phase.STOPPED)
        await pool.export("web", lambda export: export.generation == 3 and not export.name)
        with pytest.raises(REFUSED):
            await guest.write(100, b"late")


async def deletes(pool, connect):
    async def has_forgotten_the_disk():
        return not (await pool.client.get(COPIES, prefix=True)).kvs

    await pool.spec("web", deleted=True)
    await pool.export("web", lambda export: export.disk_removed)
    for prefix in (OWNERS, VMS, EXPORTS):
        await pool.client.delete(prefix + "web")
    await wait_until_async(has_forgotten_the_disk)
    await pool.spec("web", disk_bytes=4 * MIB)  # A VM that is restored from a backup has its former name and UUID.
    async with connect(await opened(pool, 1, "h1")) as guest:
        assert await guest.read(100) == bytes(SECTOR)


async def reports_problems(pool, _connect):
    await pool.spec("broken", image="absent")
    await pool.owner("broken", 1)
    export = await pool.export("broken", lambda export: "no image" in export.problem)
    assert not export.name
