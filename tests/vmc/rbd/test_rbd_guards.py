"""Fences, claims and deletions in a Ceph pool stop when a precondition fails. These tests need no Ceph."""

import asyncio
import contextlib
import errno
import os
import time
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from virtual_cloud import COPIES_KEY, EXPORT_KEY, OWNER_KEY, SNAPSHOT, SPEC, Guarded, VirtualCloud, edit, erase, write

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.vmc.host.ceph.rbd_connector import RbdConnector
from plasmacloud.vmc.host.qemu.device_options import Drive
from plasmacloud.vmc.model.ceph_pools import Admission, CephPool
from plasmacloud.vmc.model.grants import GRANT_S, GrantRequest, Instance
from plasmacloud.vmc.model.storage_records import Export, RbdAccess
from plasmacloud.vmc.storage.rbd import guest_socket, ownership
from plasmacloud.vmc.storage.rbd.data import disk_cleanup, snapshots, volumes
from plasmacloud.vmc.storage.rbd.data.library import Library
from plasmacloud.vmc.storage.rbd.data.library_cleanup import LibraryCleanup
from plasmacloud.vmc.storage.rbd.definitions import Definitions
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.grants import Grants
from plasmacloud.vmc.storage.rbd.server import RbdServer
from plasmacloud.vmc.storage.rbd.steps import ServerView, new_copies
from plasmacloud.vmc.storage.shared import workers
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.disk_record import Fenced, RbdSnapshot, read_record, update_record
from plasmacloud.vmc.storage.shared.ceph.librados import PERMANENT_S, CephError
from plasmacloud.vmc.storage.shared.ceph.owned_images import planned_image
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from support.virtual_time import in_virtual_time, listen, running

IMAGE = SimpleNamespace(id="id", name="image", namespace="ns", header="header")


def test_a_cluster_that_loses_the_race_for_a_namespace_is_refused():
    ceph = mock.Mock()
    ceph.config.takeover, ceph.compare_and_swap.return_value = "", False
    ceph.read.side_effect = [None, b'{"store_id": 2}']
    with pytest.raises(ConfigError, match="another cluster"):
        ownership.check_owner(ceph, 1, claim=True)


def test_a_fence_breaks_only_revoked_locks_and_only_after_the_new_map(monkeypatch):
    ceph, old, new = mock.Mock(), SimpleNamespace(address="old/1"), SimpleNamespace(address="new/1")
    ceph.lockers.return_value = [old, new]
    monkeypatch.setattr(fence, "read_blocklist", mock.Mock(side_effect=[{}, {old.address: PERMANENT_S}]))
    asyncio.run(fence.fence_revoked(ceph, SimpleNamespace(revoked=(old.address,), volumes={"": IMAGE})))
    assert [call[0] for call in ceph.mock_calls] == ["command", "wait_for_latest_map", "lockers", "break_lock"]
    assert ceph.break_lock.call_args.args[-1] is old


def test_a_fence_fails_if_the_blocklist_lacks_the_client_afterwards(monkeypatch):
    monkeypatch.setattr(fence, "read_blocklist", lambda _: {})
    with pytest.raises(CephError, match="fence an old client"):
        asyncio.run(fence.fence_revoked(mock.Mock(), SimpleNamespace(revoked=("old/1",), volumes={})))


def test_a_retired_image_is_kept_while_a_snapshot_a_request_or_an_unknown_write_may_need_it():
    def unused(*, usage=(), needs_takeover=False, **snapshots):
        disk = mock.Mock(needs_takeover=needs_takeover, record=SimpleNamespace(retired=(IMAGE,), snapshots=snapshots))
        return disk_cleanup.DiskCleanup(None, usage, disk)._unused_images()

    assert unused() == [IMAGE]
    assert not unused(usage={IMAGE.name})
    assert not unused(needs_takeover=True)
    assert not unused(nightly=SimpleNamespace(volumes={"": SimpleNamespace(image=IMAGE)}))


def test_a_disk_is_not_deleted_while_a_clone_is_copied_from_it(monkeypatch):
    monkeypatch.setattr(disk_cleanup, "read_snapshots", mock.AsyncMock(return_value=[]))
    monkeypatch.setattr(disk_cleanup, "read_uses", mock.AsyncMock(return_value={"s": mock.Mock(cloners=("clone",))}))
    disk = mock.Mock()
    with pytest.raises(PlasmaError, match="clones have been copied"):
        asyncio.run(disk_cleanup.DiskCleanup(None, (), disk).remove_disk())
    disk.writer.assert_not_called()


@pytest.mark.parametrize("obstacle", [None, "rollback requested", "rollback begun", "clone", "request", "replaced"])
def test_a_deleted_snapshot_is_removed_only_by_the_primary_and_only_when_unused(monkeypatch, obstacle):
    async def read_uses(_pool, snapshots):
        use = SimpleNamespace(rollback=obstacle == "rollback requested", cloners=["vm"] if obstacle == "clone" else [])
        return {snapshot.id: use for snapshot in snapshots}

    disk = mock.MagicMock(update=mock.AsyncMock())
    disk.record = SimpleNamespace(
        snapshots={"s": None}, retired=(), restoring="1:s" if obstacle == "rollback begun" else ""
    )
    cleanup = disk_cleanup.DiskCleanup(mock.Mock(), {"s"} if obstacle == "request" else (), disk)
    monkeypatch.setattr(cleanup, "_corrected", lambda snapshot: snapshot)
    monkeypatch.setattr(cleanup, "_obsolete_snapshots", set)
    monkeypatch.setattr(disk_cleanup, "read_uses", read_uses)
    monkeypatch.setattr(disk_cleanup, "delete_snapshot", delete_data := mock.AsyncMock())
    monkeypatch.setattr(disk_cleanup, "swap_snapshot", delete_record := mock.AsyncMock())
    run = cleanup.run([SimpleNamespace(id="s", deleted=True)])
    if obstacle == "replaced":
        disk.update.side_effect = PlasmaError("replaced")
        with pytest.raises(PlasmaError, match="replaced"):
            asyncio.run(run)
    else:
        asyncio.run(run)
    assert delete_data.called == delete_record.called == (obstacle is None)


@pytest.fixture
def pool(monkeypatch, tmp_path):
    """A pool whose objects are in a dictionary, and whose calls need no thread."""
    objects = {}

    def compare_and_swap(name, before, after):
        if is_equal := objects.get(name) == before:
            objects[name] = after
        return is_equal

    monkeypatch.setattr(workers, "spawn", lambda job: job())
    config = CephPool(name="default", ceph_pool="vms", user="me", key="key", options={}, shared_key=True)
    ceph = SimpleNamespace(read=objects.get, compare_and_swap=compare_and_swap, config=config)
    return SimpleNamespace(ceph=ceph, config=config, server="a", directory=tmp_path, changed=str)


async def disk_with(pool, **fields):
    disk = RbdDisk(pool, "disk")
    await disk.take_over(mock.AsyncMock(return_value=True))
    await disk.update(lambda record: replace(record, **{"generation": 1, **fields}))
    return disk


@pytest.mark.parametrize("obstacle", [{}, {"generation": 2}, {"restoring": "1:s"}, {"revoked": ("old",)}], ids=str)
@in_virtual_time
async def test_a_generation_opens_only_if_the_record_in_ceph_still_allows_it(pool, obstacle):
    disk = await disk_with(pool)
    update_record(pool.ceph, disk.name, lambda record: replace(record, **obstacle))
    await disk.open(1)
    assert disk.record.open_generation == (not obstacle)


@in_virtual_time
async def test_a_server_that_the_store_does_not_name_takes_over_no_disk(pool):
    with pytest.raises(Fenced):
        await RbdDisk(pool, "disk").take_over(mock.AsyncMock(return_value=False))


@in_virtual_time
async def test_a_record_write_with_an_unknown_outcome_ends_the_term(pool):
    disk = await disk_with(pool)
    pool.ceph.compare_and_swap = mock.Mock(side_effect=CephError(errno.ETIMEDOUT, "write"))
    with pytest.raises(CephError):
        await disk.open(1)
    assert disk.needs_takeover


@pytest.mark.parametrize("may_still_write", [False, True])
@in_virtual_time
async def test_a_closed_writer_commits_nothing_and_is_revoked_if_its_writes_may_still_arrive(pool, may_still_write):
    disk, client = await disk_with(pool), mock.Mock(address="writer", may_still_write=may_still_write)
    with mock.patch(f"{RbdDisk.__module__}.Ceph", return_value=client):
        async with disk.writer():
            assert disk.record.writers == ("writer",)
    assert disk.record.revoked == ("writer",) * may_still_write
    with pytest.raises(Fenced):
        await snapshots.commit(disk, client, lambda record: record)


@in_virtual_time
async def test_a_fence_keeps_a_client_that_is_revoked_meanwhile_for_the_next_one(pool, monkeypatch):
    disk = await disk_with(pool, revoked=("first",))
    monkeypatch.setattr(
        fence, "fence_revoked", lambda *_: disk.update(lambda it: replace(it, revoked=("first", "late")))
    )
    await disk.fence()
    assert disk.record.revoked == ("late",)


@in_virtual_time
async def test_a_host_is_told_only_of_recorded_grants_and_the_fence_outlasts_them(pool):
    disk = await disk_with(pool, open_generation=1)
    listen("grants:1", Grants(pool.ceph, 0, lambda _: disk.name).answer)
    for generation, granted in ((2, {}), (1, {"web": []})):
        reader, writer = await asyncio.open_connection("grants", 1)
        with contextlib.closing(writer):
            writer.write(msgspec.json.encode(GrantRequest((Instance("web", "u", generation),))) + b"\n")
            assert msgspec.json.decode(await reader.read())["granted"] == granted
    expires_s = time.monotonic() + GRANT_S
    await disk.advance(2, 0, has_host=True)
    assert time.monotonic() > expires_s


@pytest.mark.parametrize("event", ["QEMU connects", "no client", "two clients", "fence", "long pause"])
@in_virtual_time
async def test_qemu_is_admitted_only_once_the_next_fence_knows_its_address(pool, monkeypatch, event):
    disk, watchers = await disk_with(pool, open_generation=1), {"backup"}
    refreshed = set()
    image = SimpleNamespace(watchers=watchers.copy, refresh_clients=lambda: refreshed.update(watchers))
    monkeypatch.setattr(guest_socket, "open_image", mock.Mock(return_value=contextlib.nullcontext(image)))
    monkeypatch.chdir(pool.directory)  # The path of a socket must be short.
    async with await guest_socket.serve_guests(pool.ceph, pool.directory, "socket"):
        reader, writer = await asyncio.open_unix_connection("socket")
        with contextlib.closing(writer):
            request = Admission(disk=disk.name, generation=1, namespace="", image="", pid=os.getpid())
            writer.write(msgspec.json.encode(request) + b"\n")
            await reader.readline()
            watchers |= {"no client": set(), "two clients": {"qemu", "other"}}.get(event, {"qemu"})
            await (disk.close() if event == "fence" else asyncio.sleep(30 if event == "long pause" else 0))
            writer.write(b"\n")
            is_admitted = not msgspec.json.decode(await reader.read())["problem"]
    assert is_admitted == (event == "QEMU connects")
    assert read_record(pool.ceph, disk.name).guests == ("qemu",) * is_admitted
    assert "qemu" in refreshed or not is_admitted


@pytest.mark.parametrize("is_left_over", [False, True])
@in_virtual_time
async def test_the_agent_uses_no_node_that_the_server_has_refused_to_register(monkeypatch, is_left_over):
    async def refuse(reader, writer):
        for problem in ("", "closed to generation 1"):
            await reader.readline()
            writer.write(msgspec.json.encode({"problem": problem}) + b"\n")

    listen("server:1", refuse)
    monkeypatch.setattr(asyncio, "open_unix_connection", lambda _: asyncio.open_connection("server", 1))
    access = RbdAccess(pool="default", ceph_pool="vms", disk="disk", user="guest", images={})
    guest, monitor = SimpleNamespace(vm="web", uuid="u", generation=1, pid=1), mock.AsyncMock()
    data_dir = mock.Mock(worker=mock.Mock(submit=lambda _: asyncio.create_task(asyncio.sleep(0))))
    connector = RbdConnector(monitor, guest, Export(uuid="u", generation=1, name="export", rbd=access), data_dir)
    node = connector.node(Drive("", "disk0", "virtio"))
    assert node["cache"] == {"direct": True}, "a fence would lose the writes in a cache"
    monitor.execute.return_value = [node | {"name": "", "image": {"virtual-size": 1}}] * is_left_over
    with pytest.raises(PlasmaError, match="closed to generation"):
        await connector.add(node)


@in_virtual_time
async def test_a_server_publishes_a_fence_only_as_the_primary_and_for_the_current_generation(pool, monkeypatch):
    monkeypatch.setattr(Definitions, "run", lambda _: asyncio.Event().wait())
    view = ServerView(name="a", pool="default", ceph_pool="vms", address="a:1", healthy={"a": "a", "b": "b"})

    async def serve(cloud):
        pool.client, pool.disks = cloud, {}
        registration, contents = SimpleNamespace(view=view), SimpleNamespace(has_work=lambda *_: False)
        async with running(RbdServer(pool, contents, registration).run()):
            await asyncio.sleep(1)

    await Guarded(
        serve,
        lambda cloud: (cloud.read(EXPORT_KEY) or {}).get("generation") == 2,
        (write(COPIES_KEY, replace(new_copies(SPEC), server="a")), erase(EXPORT_KEY)),
        until_commit={"a takeover": edit(COPIES_KEY, server="b"), "a start": edit(OWNER_KEY, generation=3, host="b")},
    ).check()


@pytest.mark.parametrize("reason", [None, "being written", "live server", "briefly absent server", "VM"])
@in_virtual_time
async def test_an_upload_is_discarded_only_without_any_reason_to_keep_it(pool, reason):
    pool.client, pool.server = VirtualCloud(), {"live server": "b", "briefly absent server": "x"}.get(reason, "a")
    if reason == "VM":
        pool.client.write(SNAPSHOT.key, SNAPSHOT)
    cleanup = LibraryCleanup(pool, library := Library(pool, str))
    async with contextlib.AsyncExitStack() as upload:
        await upload.enter_async_context(library.drafting(SNAPSHOT.id, ()))
        pool.server = "a"
        if reason != "being written":
            await upload.aclose()
        await cleanup.run()
        await asyncio.sleep(60 if reason == "briefly absent server" else 3600)
        await cleanup.run()
    assert bool(library.record.drafts) == bool(reason)


@pytest.mark.parametrize("event", [None, "a guest", "a failed fence", "a deleted source"])
@in_virtual_time
async def test_a_rollback_writes_only_to_a_fenced_disk_that_is_marked_until_it_is_whole(pool, monkeypatch, event):
    async def roll_back(*_):
        marks.append(read_record(pool.ceph, disk.name).restoring)

    marks, source, error = [], mock.Mock(sizes={"": 0}, readers={"": None}), PlasmaError("injected")
    source.verify.side_effect = error if event == "a deleted source" else None
    disk = await disk_with(
        pool,
        volumes={"": planned_image("ns", "root")},
        snapshots={"s": RbdSnapshot(purpose="snapshot", volumes={})},
        writers=("writer",),
        open_generation=int(event == "a guest"),
        revoked=("old",) * (event == "a failed fence"),
    )
    monkeypatch.setattr(fence, "fence_revoked", mock.AsyncMock(side_effect=error))
    monkeypatch.setattr(volumes, "open_source", lambda *_: contextlib.nullcontext(source))
    monkeypatch.setattr(volumes, "open_owned", lambda *_: contextlib.nullcontext(mock.Mock()))
    monkeypatch.setattr(volumes, "roll_back", roll_back)
    with contextlib.suppress(PlasmaError):
        await volumes.VolumeWriter(pool, None, disk, mock.Mock(address="writer"), str).execute(volumes.Restore("1:s"))
    assert marks == ["1:s"] * (event in (None, "a deleted source"))
    assert disk.record.restored == ("" if event else "1:s")


@in_virtual_time
async def test_a_half_restored_disk_is_not_captured(pool):
    disk = await disk_with(pool, volumes={"": planned_image("ns", "root")}, restoring="1:s")
    with mock.patch.object(disk, "writer", side_effect=AssertionError), pytest.raises(ImageRefused):
        await snapshots.take_snapshot(disk, "new", RbdSnapshot(purpose="snapshot", volumes={}))
