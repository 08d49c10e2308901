"""What images, snapshots, clones and backups may expect of any pool, and what an RBD pool promises in addition."""

import asyncio
import contextlib
import errno
import functools
import itertools
import json
import random
import subprocess
import threading
from unittest import mock

import msgspec
import pytest
from data_rig import MIB, ScriptedVm, assert_same, read_all
from msgspec.structs import replace
from pool_rig import Pool
from rbd_servers import administrator, rbd_servers

from plasmacloud.base import failure_timeouts
from plasmacloud.client import Client
from plasmacloud.guests import ticker
from plasmacloud.vmc.host.firmware.rbd_state_volume import RbdStateVolume
from plasmacloud.vmc.model.records import IMAGE_SERVERS, POOLS, Volume
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service import images
from plasmacloud.vmc.service.disk_reader import open_disk, open_snapshot
from plasmacloud.vmc.service.projects.limits import change_limits, read_quota
from plasmacloud.vmc.service.snapshots.copies import save_image
from plasmacloud.vmc.service.snapshots.operations import create_snapshot, delete_snapshot, find_snapshot
from plasmacloud.vmc.service.snapshots.rollback import await_rollback, request_rollback
from plasmacloud.vmc.service.snapshots.upload import SnapshotData, upload_snapshot
from plasmacloud.vmc.service.vms import QuotaExceeded
from plasmacloud.vmc.storage.rbd.data import snapshot_requests, snapshots, writing
from plasmacloud.vmc.storage.rbd.data.library import read_library
from plasmacloud.vmc.storage.rbd.health import CephHealth
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.ceph import librbd
from plasmacloud.vmc.storage.shared.ceph.disk_record import Fenced, read_record
from plasmacloud.vmc.storage.shared.ceph.librados import CephError
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.ceph.pool_files import pool_directory
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ImportImage, WriteExtents
from support.wait import DEADLINE_S, wait_until, wait_until_async

SYSTEM = ticker.IMAGE.ljust(4096, b"\0") + b"s" * (5 * MIB - 4096)
DATA = (Volume(name="data", size_bytes=MIB),)


@pytest.fixture
def run(vm_store, tmp_path, request, monkeypatch):
    """Return a function that runs a scenario on a new pool, and passes it a factory of VMs."""

    async def serve(scenario, kind):
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client, contextlib.AsyncExitStack() as stack:
            await client.delete("/", prefix=True)
            admin = None
            if kind == "rbd":
                admin = stack.enter_context(administrator(request.getfixturevalue("ceph")))
                await stack.enter_async_context(rbd_servers(client, admin.config, tmp_path))
            else:
                monkeypatch.setenv(failure_timeouts.VARIABLE, "30s")
                (server := Pool(client, tmp_path).process).start()
                stack.callback(server.stop)

            async def is_ready():
                counts = [(await client.get(prefix, prefix=True)).count for prefix in (POOLS, IMAGE_SERVERS)]
                return counts == [1, 2 if admin else 1]

            def new_vm(*arguments, **fields):
                vm = ScriptedVm(client, admin, tmp_path, *arguments, **fields)
                stack.push_async_callback(vm.disconnect)
                return vm

            await wait_until_async(is_ready)
            await scenario(new_vm)
            if admin is not None:
                await check_nothing_is_left(request.getfixturevalue("ceph"), admin)

    return lambda scenario, kind="rbd": asyncio.run(serve(scenario, kind))


async def check_nothing_is_left(ceph, admin):
    def is_clean():
        return not (library := read_library(admin)).drafts and not library.garbage

    await wait_until_async(is_clean, explain=lambda: read_library(admin))
    objects = ceph.run("rados", "-p", ceph.pool, "-N", admin.config.namespace, "ls").split()
    assert not [name for name in objects if name.startswith(("rbd_id", "rbd_header", "rbd_group_header"))]


async def stream(*items):
    for item in items:
        yield item


async def servers(vm):
    return (await images.image_servers(vm.client))["default"]


async def import_image(vm, name, content):
    return await images.import_everywhere(await servers(vm), ImportImage(name=name), stream(content), lambda _: None)


async def snapshot_of(vm, name):
    assert (await create_snapshot(vm.client, vm.name, name, None)).state == "ready"
    return await find_snapshot(vm.client, vm.spec, name)


async def roll_back(vm, name):
    await vm.stop()
    await await_rollback(vm.client, await request_rollback(vm.client, vm.name, name, None), DEADLINE_S)


@pytest.mark.parametrize("kind", ["built-in", "rbd"])
def test_a_pool_keeps_the_data_contract(run, kind, tmp_path):
    (tmp_path / "raw").write_bytes(SYSTEM)
    subprocess.run(["qemu-img", "convert", "-c", "-O", "qcow2", "raw", "qcow2"], cwd=tmp_path, check=True)

    async def scenario(new_vm):
        vm = new_vm("web", {ROOT: SYSTEM}, image="system", disk_bytes=8 * MIB, volumes=DATA)
        await outlives_its_image(vm, (tmp_path / "qcow2").read_bytes())
        await refuses_a_damaged_upload(vm)
        for clause in (rolls_back, backs_up_changes, restores_an_upload, captures_one_moment, enforces_quotas):
            await clause(vm)
        await makes_independent_copies(vm, new_vm)

    run(scenario, kind)


async def outlives_its_image(vm, qcow2):
    assert (await import_image(vm, "system", qcow2)).format == "qcow2"
    for name, content, problem in (("system", qcow2, "already exists"), ("text", b"text", "no boot sector")):
        with pytest.raises(ImageRefused, match=problem):
            await import_image(vm, name, content)
    assert b"".join([part async for part in images.download_image(await servers(vm), "system")]) == qcow2
    await vm.start()
    await images.delete_everywhere(await servers(vm), "system")


async def rolls_back(vm):
    await vm.write("data", 0, b"a" * 512)
    await snapshot_of(vm, "before")
    saved = vm.data
    await vm.write(ROOT, 4 * MIB, bytes(4 * MIB))
    await vm.write("data", 0, b"b" * 1024)
    await vm.change(disk_bytes=9 * MIB)
    await vm.connect()
    await vm.write(ROOT, 8 * MIB, b"c" * 512)
    await roll_back(vm, "before")
    vm.data = saved
    await vm.start("h2")
    await vm.verify()
    await delete_snapshot(vm.client, vm.name, "before")


async def backs_up_changes(vm):
    backup, checkpoint = None, ""

    async def back_up():
        nonlocal backup, checkpoint
        async with open_disk(vm.client, vm.spec, None, since=checkpoint) as disk:
            backup, checkpoint = await read_all(disk, backup), disk.checkpoint
        assert_same(backup, vm.data)
        return disk

    assert not (await back_up()).incremental
    await vm.write(ROOT, 6 * MIB, b"d" * 512)
    await vm.start("h1")
    assert (await back_up()).bytes_read == 64 << 10
    await vm.write(ROOT, 0, bytes(4 * MIB))  # This frees data that only the image has.
    for volumes in ((Volume(name="data", deleted=True),), DATA):
        await vm.change(volumes=volumes)
        await vm.connect()
    assert ROOT in (await back_up()).incremental


async def refuses_a_damaged_upload(vm):
    block = b"m" * 4096
    write = WriteExtents(volume="data", extents=((0, 4096), (8192, 4096)), crcs=(block_crcs(block),) * 2)
    for damaged in (b"n" + block[1:], bytes(4096)):
        content = SnapshotData({"data": MIB}, 8192, stream((write, block + damaged)), "move", "")
        with pytest.raises(ImageRefused, match="at byte 8192 was damaged on its way"):
            async with upload_snapshot((await servers(vm))[0], vm.spec, content):
                pass


async def restores_an_upload(vm):
    writes = stream((WriteExtents(volume="data", extents=((0, 2), (4096, 3))), b"hello"))
    content = SnapshotData({"data": MIB}, 5, writes, "restore", "")
    await vm.write("data", 512 << 10, b"e" * 512)
    async with upload_snapshot((await servers(vm))[0], vm.spec, content) as snapshot:
        await vm.client.put(snapshot.key, msgspec.json.encode(snapshot))
    await roll_back(vm, snapshot.name)
    await delete_snapshot(vm.client, vm.name, snapshot.name)
    vm.data["data"] = b"he".ljust(4096, b"\0") + b"llo"
    await vm.start()
    await vm.verify()


async def captures_one_moment(vm):
    async def read_counters():
        async with open_disk(vm.client, vm.spec, None, keep_checkpoint=False) as disk:
            return [int.from_bytes(await disk.read(volume, 512, 512)) for volume in (ROOT, "data")]

    reading = asyncio.create_task(read_counters())
    for counter in itertools.count(1):
        is_last = reading.done()
        for volume in (ROOT, "data"):
            await vm.guests[volume].fill(1, (0 if is_last else counter).to_bytes(512))
        if is_last:
            break
        await asyncio.sleep(0.002)
    first, second = reading.result()
    assert first - second in (0, 1)


async def enforces_quotas(vm):
    limit = functools.partial(change_limits, vm.client, "default")
    await limit(lambda limits: replace(limits, disk_bytes=10 * MIB + len(ticker.IMAGE), snapshot_bytes=MIB))
    await import_image(vm, "fits", ticker.IMAGE)
    with pytest.raises(ImageRefused, match="quota"):
        await import_image(vm, "exceeds", ticker.IMAGE)
    with pytest.raises(QuotaExceeded):
        await snapshot_of(vm, "exceeds")
    await images.delete_everywhere(await servers(vm), "fits")
    assert (await read_quota(vm.client, "default")).usage.disk_bytes == 10 * MIB
    await limit(lambda limits: replace(limits, disk_bytes=None, snapshot_bytes=None))


async def makes_independent_copies(vm, new_vm):
    snapshot, saved = await snapshot_of(vm, "source"), vm.data
    await vm.write(ROOT, 0, b"f" * 512)
    await vm.change(volumes=(Volume(name="data", deleted=True),))
    await vm.connect()
    await save_image(vm.client, vm.name, "saved", None, snapshot="source", disk="data")
    volumes = (Volume(name="data", image="saved", size_bytes=MIB),)
    clone = new_vm("clone", saved, image=snapshot_image(snapshot.id, ROOT), disk_bytes=9 * MIB, volumes=volumes)
    await clone.assign("h2")
    await vm.delete()
    await clone.connect()
    await images.delete_everywhere(await servers(vm), "saved")
    await clone.verify()
    await clone.delete()
    await vm.wait_for_no_keys(SNAPSHOTS)


def test_a_guest_may_not_close_its_images_while_a_snapshot_is_being_deleted(run, monkeypatch):
    remove, deleting, resume = librbd.Image.remove_snapshot, threading.Event(), threading.Event()

    def held(image, name):
        deleting.set()
        resume.wait(DEADLINE_S)
        remove(image, name)

    async def scenario(new_vm):
        vm = new_vm("web", disk_bytes=MIB)
        await vm.start()
        await vm.write(ROOT, 0, b"a" * 512)
        await snapshot_of(vm, "brief")
        monkeypatch.setattr(librbd.Image, "remove_snapshot", held)
        await delete_snapshot(vm.client, vm.name, "brief")
        try:
            await wait_until_async(deleting.is_set)
            assert not await vm.close_images()
        finally:
            resume.set()
        await vm.disconnect()
        assert not read_record(vm.admin, vm.spec.disk).snapshots
        await vm.delete()

    run(scenario)


def test_a_snapshot_that_hangs_is_fenced_and_the_guest_writes_again(run, monkeypatch):
    limit_s, hangs, errors = 10 * DEADLINE_S, threading.Event(), []
    monkeypatch.setattr(snapshot_requests, "_CAPTURE_S", limit_s)

    def hang_once(group, record, _name):
        monkeypatch.setattr(snapshots, "_create_group_snapshot", create)
        with open_owned(group._ceph, record.volumes[ROOT]) as image:
            image.write(MIB, bytes(512))  # This takes the image's lock.
            hangs.set()
            try:
                wait_until(lambda: image.write(MIB, bytes(512)), "the writer is blocklisted")
            except CephError as error:
                errors.append(error.errno)
                raise

    create = snapshots._create_group_snapshot
    monkeypatch.setattr(snapshots, "_create_group_snapshot", hang_once)

    async def scenario(new_vm):
        vm, loop = new_vm("web", disk_bytes=4 * MIB, volumes=DATA), asyncio.get_running_loop()
        await vm.start()
        with mock.patch.object(loop, "call_later", wraps=loop.call_later) as timers:
            taking = asyncio.create_task(snapshot_of(vm, "hangs"))
            await wait_until_async(hangs.is_set)
        (expire,) = (call.args[1] for call in timers.call_args_list if call.args[0] == limit_s)
        expire()
        with contextlib.suppress(ImageRefused):
            await taking
        assert errors == [errno.ESHUTDOWN]
        await vm.write(ROOT, 0, b"a" * 512)
        await vm.verify()
        await vm.delete()

    run(scenario)


def test_work_that_fails_halfway_is_finished_or_undone(run, monkeypatch):
    def fail_after(owner, method):
        original = getattr(owner, method)

        def failing(*arguments):
            original(*arguments)
            raise CephError(5, "continue")

        monkeypatch.setattr(owner, method, failing)

    async def scenario(new_vm):
        vm = new_vm("web", {ROOT: ticker.IMAGE}, image="ticker", disk_bytes=4 * MIB, volumes=DATA)
        monkeypatch.setattr(writing, "read_health", lambda _: CephHealth(total_bytes=1 << 40, free_bytes=MIB))
        with pytest.raises(ImageRefused, match="but Ceph has 0"):
            await import_image(vm, "large", ticker.IMAGE)
        monkeypatch.undo()
        fail_after(librbd.Image, "flush")
        with pytest.raises(ImageRefused, match="cannot continue"):
            await import_image(vm, "broken", ticker.IMAGE)
        await vm.assign("h1")
        await vm.export(lambda export: "cannot continue" in export.problem)
        monkeypatch.undo()
        await vm.start("h2")
        fail_after(librbd.Group, "create_snapshot")
        with pytest.raises(ImageRefused, match="cannot continue"):
            await snapshot_of(vm, "before")
        monkeypatch.undo()
        snapshot, saved = await snapshot_of(vm, "before"), vm.data
        await wait_until_async(lambda: list(read_record(vm.admin, vm.spec.disk).snapshots) == [snapshot.id])
        for volume in saved:
            await vm.write(volume, 0, b"x" * 512)
        await vm.stop()
        fail_after(librbd.Image, "flush")
        await request_rollback(vm.client, vm.name, "before", None, undo=False)
        await vm.export(lambda export: export.rollback_fails)
        await delete_snapshot(vm.client, vm.name, "before")
        monkeypatch.undo()
        vm.data = saved
        await vm.start("h1")
        await vm.verify()
        await wait_until_async(lambda: not (it := read_record(vm.admin, vm.spec.disk)).snapshots and not it.retired)
        with open_owned(vm.admin, read_record(vm.admin, vm.spec.disk).volumes[ROOT], read_only=True) as image:
            assert not image.snapshots()
        await vm.delete()

    run(scenario)


def test_stale_clients_get_errors_and_a_foreign_image_is_left_alone(run, ceph, tmp_path):
    async def scenario(new_vm):
        vm = new_vm("web", disk_bytes=MIB)
        await vm.start("h1")
        state = RbdStateVolume(pool_directory(tmp_path / "h1", "default"), vm.spec.disk, ROOT, lambda: None)
        state.open(1)
        state.write(0, b"state")
        async with open_snapshot(vm.client, await snapshot_of(vm, "brief"), None) as reader:
            await vm.start("h2")
            assert await reader.read(ROOT, 0, 5) == b"state"
            await delete_snapshot(vm.client, vm.name, "brief")
            await vm.wait_for_no_keys(SNAPSHOTS)
            with pytest.raises(ImageRefused):
                await reader.read(ROOT, 0, 5)
        for late in (lambda: state.write(0, b"late"), lambda: state.open(1), lambda: state.open(1)):
            with pytest.raises((CephError, Fenced)):
                late()
        state.close()

        await vm.stop()
        name = read_record(vm.admin, vm.spec.disk).volumes[ROOT].name
        librbd.remove_image(vm.admin, name)
        librbd.create_image(vm.admin, name, MIB)
        with pytest.raises(ImageRefused, match="another image has taken its name"):
            await snapshot_of(vm, "foreign")
        await vm.delete()
        listing = json.loads(ceph.run("rbd", "ls", "-l", "--format=json", f"{ceph.pool}/{vm.admin.config.namespace}"))
        assert [entry["image"] for entry in listing] == [name]
        librbd.remove_image(vm.admin, name)

    run(scenario)


@pytest.mark.release("third-party")
@pytest.mark.parametrize("volumes", [(), DATA], ids=["one-volume", "group"])
def test_the_object_maps_of_ceph_track_every_change_of_a_random_history(run, volumes):
    async def scenario(new_vm):
        rng, saved, chains = random.Random(len(volumes)), {}, [("", None), ("", None)]
        vm = new_vm("web", {ROOT: SYSTEM}, image="system", disk_bytes=14 * MIB, volumes=volumes)
        await import_image(vm, "system", SYSTEM)
        await vm.start()
        for step in range(120):
            action = rng.choices(["write", "backup", "snapshot", "delete", "rollback", "grow"], [12, 5, 2, 1, 2, 1])[0]
            if action == "write":
                length = rng.choice([512, MIB, 4 * MIB])
                offset = rng.randrange(vm.spec.disk_bytes // length) * length
                await vm.write(ROOT, offset, bytes([rng.choice([0, step + 1])]) * length)
            elif action == "backup":
                checkpoint, base = chains.pop(rng.randrange(2))
                async with open_disk(vm.client, vm.spec, None, since=checkpoint) as disk:
                    assert bool(disk.incremental) == bool(checkpoint)
                    assert_same(await read_all(disk, base), vm.data)
                chains.append((disk.checkpoint, vm.data))
            elif action == "snapshot":
                saved[(await snapshot_of(vm, f"s{step}")).name] = vm.data
            elif action == "grow":
                await vm.change(disk_bytes=vm.spec.disk_bytes + MIB)
                await vm.connect()
            elif saved and action == "delete":
                await delete_snapshot(vm.client, vm.name, saved.popitem()[0])
            elif saved:
                await roll_back(vm, name := rng.choice(list(saved)))
                vm.data = saved[name]
                await vm.start(rng.choice(["h1", "h2"]))
        await vm.delete()
        await images.delete_everywhere(await servers(vm), "system")

    run(scenario)
