"""Snapshots, rollbacks, clones, images and exports on real storage servers, with an NBD client as the guest."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import subprocess

import aiohttp
import msgspec
import pytest
from pool_rig import VOLUME_BYTES, guest, replicated

from plasmacloud.base.files.shared_blocks import apportion
from plasmacloud.base.files.sparse_files import write_allocates
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.vmc.model.records import (
    OWNERS,
    VMS,
    Owner,
    Phase,
    VmSpec,
    Volume,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.snapshots import copies, operations, rollback
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.storage.builtin.images.fetching import fetch_volume
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import delete_abandoned, lease_of
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint, open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ReadSnapshot
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import FileSource, reflink
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until_async

SIZE = VOLUME_BYTES
pytestmark = pytest.mark.extended


async def set_owner(pool, vm, generation, *, running):
    """Do what the controller does when a VM starts or stops."""
    spec = decode_record((await pool.client.get(VMS + vm)).first.value, VmSpec)
    await pool.client.put(VMS + vm, encode_record(msgspec.structs.replace(spec, running=running)))
    phase, host = (Phase.FENCING, "h1") if running else (Phase.STOPPED, "")
    await pool.client.put(
        OWNERS + vm, encode_record(Owner(uuid=spec.uuid, generation=generation, phase=phase, host=host))
    )


async def plasma(pool, *arguments):
    return await asyncio.to_thread(pool.cli, *arguments)


def saved(pool):
    """Return the contents of a server's snapshot files."""
    directory = pool.directory / "pool" / "snapshots"
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.glob("*/*.raw")}


def test_a_snapshot_is_one_moment_of_all_volumes_and_survives_its_primary(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            client = first.client
            async with guest(first) as volumes:
                taking = None
                for number in itertools.count(1):
                    for volume in volumes:
                        await volume.write(9000, number.to_bytes(8))
                    taking = taking or asyncio.create_task(operations.create_snapshot(client, "web", "one", None))
                    if taking.done():
                        break
                for volume in volumes:
                    await volume.write(9000, b"later")
                    await volume.write(20000, b"later")
            assert (taking.result().state, taking.result().disks) == ("ready", {"root": SIZE, "data": SIZE})
            assert saved(first) == saved(second)
            assert "copied a snapshot" not in second.log(), "the secondary saves its own replica"
            root, data = (int.from_bytes(file[9000 * 512 :][:8]) for _, file in sorted(saved(first).items()))
            assert (0 < data < number, root - data in (0, 1)) == (True, True)
            with pytest.raises(VmError, match="already has a snapshot 'one'"):
                await operations.create_snapshot(client, "web", "one", None)
            with pytest.raises(VmError, match="web is running"):
                await rollback.request_rollback(client, "web", "one", None)

            first.process.kill()
            await operations.create_snapshot(client, "web", "two", None)  # It waits for the failover.
            await set_owner(first, "web", 2, running=False)
            done = await plasma(first, "vm", "snapshot", "rollback", "web", "one")
            assert done.stdout.startswith("web is rolled back to one and stopped"), done.stderr
            undo = (await operations.list_snapshots(client, "web"))[-1]
            assert (bool(undo.expires_ns), f"rollback web {undo.name}" in done.stderr) == (True, True)
            for flags, is_listed in (((), False), (("--undo",), True)):
                listed = await plasma(first, "vm", "snapshot", "list", "web", *flags)
                assert (undo.name in listed.stdout) == is_listed
            await operations.delete_snapshot(client, "web", undo.name)
            assert (await operations.read_spec(client, "web"))[0].last_rollback, "the generation ID changes"
            await set_owner(first, "web", 3, running=True)
            async with guest(first, generation=3) as volumes:
                assert [int.from_bytes((await volume.read(9000))[:8]) for volume in volumes] == [root, data]
                assert [await volume.read(20000) for volume in volumes] == [bytes(512)] * 2

            await first.use_default_timers()
            third = second.second()
            third.process.start()
            try:
                await first.copies("web", lambda copies: copies.synced and copies.synced[0] == third.server_name())
                await wait_until_async(
                    lambda: len(saved(third)) == 4 and saved(third) == saved(second),
                    tolerate=FileNotFoundError,
                    explain=third.log,
                )
                deleted = await plasma(first, "vm", "snapshot", "delete", "web", "one")
                assert deleted.exit_code == 0
                listed = json.loads((await plasma(first, "vm", "snapshot", "list", "web", "-o", "json")).stdout)
                assert [(each["name"], each["state"]) for each in listed] == [("two", "ready")]
                kept = deleted.stderr.partition("is kept for a day as ")[2].split()[0]
                assert (await plasma(first, "vm", "snapshot", "delete", "web", kept)).exit_code == 0
                await wait_until_async(
                    lambda: len(saved(third)) == len(saved(second)) == 2, tolerate=FileNotFoundError, explain=third.log
                )
            finally:
                third.process.stop()

    asyncio.run(main())


@pytest.mark.usefixtures("long_leases")
def test_clones_images_and_exports_have_the_data_of_their_source(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, second):
            client = first.client
            async with guest(first) as (root, data):
                await data.write(0, b"QFI\xfb is not a header here")
                await root.write(100, b"old")
                assert (await plasma(first, "vm", "snapshot", "create", "web", "old")).exit_code == 0
                await root.write(100, b"new")
            done = await plasma(first, "vm", "clone", "web", "now")
            assert done.stdout.startswith("now is stopped"), done.stderr
            await copies.clone_vm(client, "web", "then", None, snapshot="old", running=False)
            assert [each.name for each in await operations.list_snapshots(client, "web")] == ["old"]

            done = await plasma(first, "image", "create", "base", "--from-vm", "web", "--disk", "data")
            assert done.stdout.startswith("base: raw, 16.0 MiB"), done.stderr
            await wait_until_async(
                lambda: any(second.directory.glob("pool/images/.stored/base*/base.volume")),
                tolerate=FileNotFoundError,
                explain=second.log,
            )
            done = await plasma(first, "vm", "export-disk", "web", tmp_path / "out.qcow2")
            assert done.exit_code == 0, done.stderr
            compare = ["qemu-img", "compare", "-F", "raw", tmp_path / "out.qcow2", first.disk("web")]
            assert (await asyncio.to_thread(subprocess.run, compare, check=False)).returncode == 0
            refused = await plasma(first, "vm", "export-disk", "web", tmp_path / "x.raw", "--disk", "nope")
            assert "web has no disk 'nope'\nhint: it has root, data" in refused.stderr
            assert not list(tmp_path.glob(".*.part"))

            await first.spec("web", deleted=True, running=False)
            await first.owner("web", 2, "", Phase.STOPPED)
            await first.export("web", lambda export: export.disk_removed)
            for clone, text in (("now", b"new"), ("then", b"old")):
                await set_owner(first, clone, 1, running=True)
                async with guest(first, clone) as (root, data):
                    assert (await root.read(100)).startswith(text)
                    assert (await data.read(0)).startswith(b"QFI\xfb")

            async def all_gone():
                return not (await client.get(SNAPSHOTS, prefix=True)).count

            await wait_until_async(all_gone, explain=first.log)
            assert saved(first) == saved(second) == {}

    asyncio.run(main())


def test_without_reflinks_the_snapshot_behind_a_clone_or_an_image_is_written_once_and_then_linked(
    store, tmp_path, monkeypatch
):
    async def discard(client, key):
        assert not saved(servers[1])
        (file,) = servers[0].directory.glob(f"pool/snapshots/{key.rpartition('/')[2]}/root.raw")
        files.append(stack.enter_context(file.open("rb")))  # This keeps its inode from being reused.
        await real_discard(client, key)

    async def main():
        async with replicated(store, tmp_path) as (first, second):
            servers.extend((first, second))
            await copies.save_image(first.client, "web", "base", None)
            (image,) = first.directory.glob("pool/images/.stored/base*/base.volume")
            clone = await copies.clone_vm(first.client, "web", "now", None)
            await set_owner(first, "now", 1, running=False)
            volume = first.directory / "pool" / "disks" / f"{clone.disk}.raw"
            await wait_until_async(volume.exists, explain=first.log)
            assert [os.fstat(each.fileno()).st_ino for each in files] == [it.stat().st_ino for it in (image, volume)]

    (tmp_path / "probe").write_bytes(bytes(4096))
    if reflink(tmp_path / "probe", tmp_path / "probe-copy"):
        pytest.skip("the temporary directory has reflinks")
    servers, files, real_discard = [], [], operations.discard_snapshot
    monkeypatch.setattr(operations, "discard_snapshot", discard)
    with contextlib.ExitStack() as stack:
        asyncio.run(main())


def test_changes_are_known_after_a_failover(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, _):
            spec, _ = await operations.read_spec(first.client, "web")
            async with guest(first) as (_, data):
                await data.write(128, b"first")
                async with open_disk(first.client, spec, None) as disk:
                    await data.write(128, b"during")
                    assert (await disk.read("data", 65536, 6), disk.incremental) == (b"first\0", frozenset())
                    with pytest.raises(ImageRefused, match="cannot be read"):
                        await disk.read("data", SIZE, 1)
                await data.write(1280, b"afterwards")
            first.process.kill()
            async with open_disk(first.client, spec, None, since=disk.checkpoint) as later:
                assert later.incremental == {"", "data"}
                assert await later.extents("", changed=True) == []
                assert await later.extents("data", changed=True) == [(65536, 65536), (655360, 65536)]
                assert await later.read("data", 65536, 6) == b"during"

    asyncio.run(main())


@pytest.mark.usefixtures("long_leases")
def test_snapshots_are_created_read_rolled_back_and_deleted_through_the_api(store, tmp_path):
    async def main():
        port = free_ports(1)[0]
        argv = [
            *PLASMA,
            "vm",
            "serve",
            "--listen",
            f"127.0.0.1:{port}",
            "--endpoints",
            store,
        ]
        api = ManagedProcess("api", argv, log_path=tmp_path / "api.log")
        async with replicated(store, tmp_path) as (first, _), aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:

            async def call(method, path, body=None):
                async with http.request(method, f"/v1/vms/web/{path}", json=body) as response:
                    is_json = "json" in response.content_type
                    return response.status, await (response.json(content_type=None) if is_json else response.read())

            async def is_ready():
                with contextlib.suppress(aiohttp.ClientError):
                    return await call("GET", "snapshots") == (200, [])

            api.start()
            try:
                await wait_until_async(is_ready, explain=(tmp_path / "api.log").read_text)
                before = first.disk("web").read_bytes()
                status, taken = await call("POST", "snapshots", {"name": "one", "description": "clean"})
                assert (status, taken["state"], taken["description"]) == (201, "ready", "clean")
                assert await call("GET", "snapshots/one") == (200, taken)
                async with guest(first) as (root, _):
                    await root.write(100, b"later")
                assert await call("GET", "disks/root/content?snapshot=one") == (200, before)
                assert await call("GET", "disks/root/content") == (200, first.disk("web").read_bytes())
                for method, path, body, wanted in [
                    ("POST", "snapshots", {"name": "one"}, 409),
                    ("POST", "snapshots", {"name": "a b"}, 400),
                    ("GET", "snapshots/two", None, 404),
                    ("GET", "disks/nope/content", None, 409),
                    ("POST", "snapshots/one/rollback", None, 409),
                    ("POST", "clone", {"name": "web"}, 409),
                    ("POST", "clone", {"name": "copy", "snapshot": "one", "running": False}, 200),
                    ("POST", "image", {"name": "base", "snapshot": "one"}, 201),
                    ("POST", "image", {"name": "base", "snapshot": "one"}, 409),
                ]:
                    status, answer = await call(method, path, body)
                    assert status == wanted, (path, answer)
                await set_owner(first, "web", 2, running=False)
                assert (await call("POST", "snapshots/one/rollback?wait=30s"))[0] == 200
                assert await call("GET", "disks/root/content") == (200, before)
                assert (await call("DELETE", "snapshots/one"))[0] == 204
            finally:
                api.stop()

    asyncio.run(main())


@pytest.fixture
def xfs(tmp_path):
    """A small file system with reflinks."""
    if os.geteuid() or not shutil.which("mkfs.xfs"):
        pytest.skip("this needs root and mkfs.xfs (xfsprogs)")
    with (tmp_path / "xfs.img").open("wb") as file:
        file.truncate(400 << 20)
    (mounted := tmp_path / "xfs").mkdir()
    subprocess.run(["mkfs.xfs", "-q", tmp_path / "xfs.img"], check=True)
    if subprocess.run(["mount", "-o", "loop", tmp_path / "xfs.img", mounted], check=False).returncode:
        pytest.skip("this kernel cannot mount XFS from a loop device")
    try:
        yield mounted
    finally:
        subprocess.run(["umount", "--lazy", mounted], check=True)


def test_blocks_that_snapshots_and_images_share_are_counted_once(xfs):
    image, volume, snapshot = xfs / "image", xfs / "volume", xfs / "snapshot"

    def write(path, offset, mib):
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), b"x" * (mib << 20), offset << 20)
            os.fsync(file)

    image.touch()
    write(image, 0, 32)
    subprocess.run(["cp", "--reflink=always", image, volume], check=True)
    write(volume, 0, 16)
    subprocess.run(["cp", "--reflink=always", volume, snapshot], check=True)
    write(volume, 8, 8)
    portions = apportion([("", image), ("web", volume), ("web", snapshot)])
    assert (*portions[volume], *portions[snapshot]) == pytest.approx((1, 0.5, 0.25, 0), abs=0.05)


@pytest.mark.usefixtures("long_leases")
def test_with_reflinks_a_snapshot_takes_no_space_and_a_rollback_without_space_changes_nothing(store, xfs):
    async def main():
        async with replicated(store, xfs) as (first, _):

            async def fill(text):
                async with guest(first) as (_, data):
                    for sector in range(0, SIZE // 512, 128):
                        await data.write(sector, text)
                    await data.flush()

            await fill(b"old")
            free = shutil.disk_usage(xfs).free  # This is less than the reserve that a copy would have to leave.
            assert (await operations.create_snapshot(first.client, "web", "one", None)).state == "ready"
            assert free - shutil.disk_usage(xfs).free < 1 << 20
            await fill(b"new")
            await set_owner(first, "web", 2, running=False)
            with (xfs / "filler").open("wb") as filler:
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(xfs).free - (8 << 20))
            with pytest.raises(ImageRefused, match=r"the rollback needs 16.0 MiB on .*; .* is free"):
                await rollback.request_rollback(first.client, "web", "one", None)
            assert (await operations.read_spec(first.client, "web"))[0].rollback == ""

    asyncio.run(main())


def test_a_fetched_snapshot_transfers_and_allocates_only_what_differs_from_the_replica(tmp_path, xfs):
    data = os.urandom(1 << 20)
    (tmp_path / "source").write_bytes(wanted := b"old" + data[3:8192] + bytes(4096) + data[12288:])
    (xfs / "live").write_bytes(data)

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            await (session := Session(reader, writer)).receive(ReadSnapshot)
            await session.serve_volumes(FileSource({"": tmp_path / "source"}))

    async def fetch():
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            place = ImageEndpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            async with open_volumes(place, ReadSnapshot(id="")) as source:
                await fetch_volume(source, "", xfs / "copy", [xfs / "missing", xfs / "live"], lambda _: 0)
                return source.bytes_read

    assert asyncio.run(fetch()) == 65536
    assert ((xfs / "copy").read_bytes(), (xfs / "live").read_bytes()) == (wanted, data)
    with (xfs / "live").open("rb") as live:
        assert [at for at in range(0, len(data), 4096) if not write_allocates(live.fileno(), at, 4096)] == [0, 8192]


@pytest.mark.usefixtures("long_leases")
def test_a_snapshot_waits_a_limited_time_for_requested_disk_changes(store, tmp_path, monkeypatch):
    limit = "plasmacloud.vmc.service.disk_reader._FAILOVER_S"

    async def sizes_in_snapshot(client, spec):
        async with operations.snapshot_or_now(client, spec, "", "", None, operations.no_progress) as snapshot:
            return snapshot.sizes

    async def main():
        async with replicated(store, tmp_path) as (first, _):
            client = first.client
            spec, _ = await operations.read_spec(client, "web")
            grown = msgspec.structs.replace(spec, disk_bytes=2 * SIZE)
            added = msgspec.structs.replace(grown, volumes=(*spec.volumes, Volume(name="logs", size_bytes=SIZE)))
            monkeypatch.setattr(limit, DEADLINE_S)
            for changed, further in ((grown, {}), (added, {"logs": SIZE})):
                taking = asyncio.create_task(sizes_in_snapshot(client, changed))
                await asyncio.wait({taking}, timeout=1)  # The primary learns of the change late, as after a failover.
                await client.put(VMS + "web", encode_record(changed))
                assert await taking == {"": 2 * SIZE, "data": SIZE, **further}

            monkeypatch.setattr(limit, 3)
            never_applied = msgspec.structs.replace(added, disk_bytes=3 * SIZE)
            assert (await sizes_in_snapshot(client, never_applied))[""] == 2 * SIZE

            being_cloned = Volume(name="more", image=f"snapshot:{'0' * 16}:more")
            with pytest.raises(VmError, match="the disk more of web is still being created"):
                await sizes_in_snapshot(client, msgspec.structs.replace(added, volumes=(*added.volumes, being_cloned)))

    asyncio.run(main())


@pytest.mark.usefixtures("long_leases")
def test_the_pool_deletes_a_temporary_snapshot_once_its_command_has_died(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, _):
            client = first.client
            spec, _ = await operations.read_spec(client, "web")
            await operations.create_snapshot(client, "web", "temporary-1f", None)
            async with operations.snapshot_or_now(client, spec, "", "", None, operations.no_progress) as snapshot:

                async def is_gone():
                    return (await client.get(snapshot.key)).first is None

                await delete_abandoned(client, [snapshot])
                assert (await operations.find_snapshot(client, spec, snapshot.name)).id == snapshot.id
                await client.lease_revoke(lease_of(snapshot.name))
                await wait_until_async(is_gone, what="the deletion of the snapshot")
            assert (await operations.find_snapshot(client, spec, "temporary-1f")).holders

    asyncio.run(main())
