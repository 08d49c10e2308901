"""A storage server deletes a snapshot, or changes its record, only on current records and while nothing uses it."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from virtual_cloud import COPIES_KEY, SIZES, SNAPSHOT, SPEC, Guarded, VirtualCloud, edit, write

from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.directory import PoolDirectory
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.builtin.snapshots.manager import SnapshotManager
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import temporary_name
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, TakeSnapshot
from plasmacloud.vmc.storage.shared.images.snapshot_records import reserve_snapshot
from support.virtual_time import in_virtual_time, running


@pytest.fixture
def files(tmp_path):
    files = SnapshotFiles(tmp_path)
    files.begin(SNAPSHOT.id, SPEC.disk)
    for volume, path in files.allocate(SNAPSHOT.id, SPEC.disk, SIZES).items():
        with path.open("wb") as file:
            file.truncate(SIZES[volume])
    files.publish(SNAPSHOT.id)
    return files


async def follow(cloud, files, *, has_replica=True, is_in_use=False):
    follower = SnapshotFollower(cloud, "default", "a", files, None, lambda _: has_replica)
    with follower.in_use(SNAPSHOT.id) if is_in_use else contextlib.nullcontext():
        async with running(follower.run()):
            await asyncio.sleep(3)


def before_first(cloud, is_match, change):
    def before_request(txn):
        if is_match(txn):
            cloud.before_request = lambda _: None
            change(cloud)

    cloud.before_request = before_request


@pytest.mark.parametrize("reason", [None, "replica", "reader", "new record", "unreadable record"])
@in_virtual_time
async def test_files_without_a_record_are_deleted_only_without_any_reason_to_keep_them(files, reason):
    cloud = VirtualCloud()
    if reason == "new record":
        cloud.stall_watches()
        before_first(cloud, lambda txn: txn.success[0].revision, write(SNAPSHOT.key, SNAPSHOT))
    elif reason == "unreadable record":
        cloud.write(SNAPSHOT.key, b"?")
    await follow(cloud, files, has_replica=reason == "replica", is_in_use=reason == "reader")
    assert bool(files.stored()) == bool(reason)


@in_virtual_time
async def test_a_snapshot_that_is_completed_while_it_is_given_up_is_kept(files):
    cloud = VirtualCloud(write(SNAPSHOT.key, replace(SNAPSHOT, sizes={})))
    before_first(cloud, lambda txn: not txn.read_only, write(SNAPSHOT.key, SNAPSHOT))
    await follow(cloud, files)
    assert (list(files.stored()), cloud.read(SNAPSHOT.key)["deleted"]) == ([SNAPSHOT.id], False)


@in_virtual_time
async def test_a_temporary_snapshot_lasts_as_long_as_the_lease_of_its_request(files):
    cloud = VirtualCloud()
    async with cloud.lease(30) as lease:
        cloud.write(SNAPSHOT.key, replace(SNAPSHOT, name=temporary_name(lease.id)))
        await follow(cloud, files)
        assert files.stored()
    await follow(cloud, files)
    assert not files.stored()


@in_virtual_time
async def test_only_the_current_primary_begins_a_snapshot():
    await Guarded(
        lambda cloud: reserve_snapshot(cloud, "a", TakeSnapshot(disk=SPEC.disk, id=SNAPSHOT.id, name="new")),
        lambda cloud: (cloud.read(SNAPSHOT.key) or {}).get("name") == "new",
        until_commit={
            "a takeover": edit(COPIES_KEY, server="b"),
            "a deletion": edit(COPIES_KEY, deleted=True),
            "a snapshot with its ID": write(SNAPSHOT.key, SNAPSHOT),
        },
    ).check()


@pytest.mark.parametrize("is_recorded", [False, True])
@in_virtual_time
async def test_a_disk_is_rolled_back_only_to_its_own_snapshot(tmp_path, files, is_recorded):
    cloud = VirtualCloud(*[write(SNAPSHOT.key, SNAPSHOT)] * is_recorded)
    with contextlib.closing(PoolDirectory(tmp_path)) as directory:
        manager = SnapshotManager(
            cloud,
            "default",
            "a",
            Pool(files=directory, stored=StoredFiles(directory.directory), qemu=None, changed=str),
            {},
        )
        assert (await manager.source(SPEC.disk, f"1:{SNAPSHOT.id}"))[0].keys() == SIZES.keys()
        with pytest.raises(ImageRefused):
            await manager.source("other-01234567", f"1:{SNAPSHOT.id}")


@in_virtual_time
async def test_a_snapshot_that_is_deleted_while_it_is_taken_is_not_acknowledged(tmp_path_factory):
    async def take(cloud):
        source = AsyncMock(sizes={}, checkpoint="")
        disk = Mock(open_moment=AsyncMock(return_value=source), volumes=dict)
        session = Mock(respond=AsyncMock(), reporting=lambda work, _: work)
        with contextlib.closing(PoolDirectory(tmp_path_factory.mktemp("pool"))) as directory:
            pool = Pool(files=directory, stored=StoredFiles(directory.directory), qemu=None, changed=str)
            manager = SnapshotManager(cloud, "default", "a", pool, {SPEC.disk: disk})
            await manager.handle(TakeSnapshot(disk=SPEC.disk, id=SNAPSHOT.id, name="new"), session)
        cloud.is_acknowledged = True

    deletion = write(SNAPSHOT.key, replace(SNAPSHOT, deleted=True))
    await Guarded(take, lambda cloud: hasattr(cloud, "is_acknowledged"), until_commit={"a deletion": deletion}).check()
