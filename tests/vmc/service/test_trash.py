"""Deleted VMs and disks, and the state before a rollback, can be brought back until they expire or space runs out."""

import asyncio
import time

import pytest
from msgspec.structs import replace
from team_cloud import LAN, VM, with_cloud
from virtual_cloud import (
    COPIES_KEY,
    OWNER,
    OWNER_KEY,
    SIZE,
    SNAPSHOT,
    SPEC,
    SPEC_KEY,
    UUID,
    VirtualCloud,
    edit,
    servers,
    write,
)

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.common.network_model.state import read_state
from plasmacloud.control.cluster_level import HOLD_KEY, LEVEL_KEY
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.identity.records import PROJECTS, Project
from plasmacloud.operations.health.snapshot import SnapshotReader
from plasmacloud.vmc.controller.trash_expiry import OVERDUE_S, TrashExpiry
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import read_view
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.records import SERVERS, VMS, VmSpec, Volume
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.model.trash import KEEP_NS, TRASH, Kept, choose_evictions
from plasmacloud.vmc.service import trash, vm_devices, vms
from plasmacloud.vmc.service.ceph_pools import remove_pool
from plasmacloud.vmc.service.snapshots.operations import MAX_SNAPSHOTS, list_snapshots
from plasmacloud.vmc.service.snapshots.rollback import request_rollback
from plasmacloud.vmc.service.snapshots.undo import trash_snapshot
from plasmacloud.vmc.service.vms.errors import CannotUndo
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import read_placement
from support.virtual_time import in_virtual_time

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

take_snapshot = write(SNAPSHOT.key, SNAPSHOT)


def usage(replicas, free_bytes=5, **more):
    level = Fullness.NEARFULL if free_bytes < 15 else Fullness.OK
    margins = {Fullness.NEARFULL: 15}
    return FileSystemUsage(
        mount="/", level=level, free_bytes=free_bytes, total_bytes=100, margins=margins, replicas=replicas, **more
    )


fill_drive = edit(SERVERS + "default/b", file_systems=[usage({SPEC.disk: SIZE})])


def specs(cloud):
    return [cloud.read(key, VmSpec) for key in cloud.keys(VMS)]


async def only_entry(cloud):
    (found,) = await trash.read_trash(cloud)
    return found


@in_virtual_time
async def test_a_deleted_vm_is_known_only_to_its_pool_and_returns_as_it_was():
    follower = replace(SPEC, name="app", uuid="f" + UUID[1:], after=("web",))
    settings = {
        "cpus": 3,
        "tags": ["prod"],
        "network": "user",
        "devices": Devices(disks=(Disk(volume="data", slot=1),)),
    }
    cloud = VirtualCloud(take_snapshot, edit(SPEC_KEY, **settings), write(VMS + "app", follower))
    before = replace(cloud.spec, repeated_stops=1)
    await vms.delete(cloud, "web")
    assert list((await vms.read_inventory(cloud)).vms) == ["app"]
    assert not (await read_replica_status(cloud)).copies
    assert not SnapshotReader().read(await read_prefixes(cloud, "/"), None, 0).disks.copies
    assert len((await read_view(cloud, "default", UNRESTRICTED)).instances) == 1
    placement = await read_placement(cloud)
    assert placement.order(placement.places.copies[SPEC.disk].vm) == ("a", "b")
    assert cloud.read(VMS + "app", VmSpec) == follower
    await vms.change(cloud, "app", after=("web",))  # An unchanged description still applies.

    await trash.restore(cloud, await only_entry(cloud))
    assert (cloud.spec, cloud.read(COPIES_KEY)["vm"], cloud.read(OWNER_KEY)["generation"]) == (before, "web", 2)
    assert [it.name for it in await list_snapshots(cloud, "web")] == ["nightly"]
    assert not cloud.keys(TRASH)


@in_virtual_time
async def test_the_name_is_free_at_once_and_a_restore_never_replaces_its_new_owner():
    cloud = VirtualCloud()
    await vms.delete(cloud, "web")
    successor = await vms.launch(cloud, "ticker", "web", running=False)
    found = await only_entry(cloud)
    with pytest.raises(vms.NameTaken):
        await trash.restore(cloud, found)
    await trash.restore(cloud, found, "old")
    assert (cloud.spec.uuid, cloud.read(VMS + "old", VmSpec).disk) == (successor.uuid, SPEC.disk)
    for request in (trash.restore, trash.purge):
        with pytest.raises(trash.NotInTrash):
            await request(cloud, found)


@in_virtual_time
async def test_a_vm_is_not_restored_beside_its_copy_from_a_backup():
    cloud = VirtualCloud()
    await vms.delete(cloud, "web")
    await vms.create(cloud, replace(SPEC, uuid=UUID[:6] + "ff" + UUID[8:]))
    with pytest.raises(vms.NameTaken, match="with its identity"):
        await trash.restore(cloud, await only_entry(cloud), "old")


@in_virtual_time
async def test_a_replicated_vm_returns_fenced():
    cloud = VirtualCloud(edit(SPEC_KEY, site=SiteLink(role=Role.PRIMARY, promotions=("1",), has_run=True)))
    await vms.delete(cloud, "web")
    (warning,) = (await trash.restore(cloud, await only_entry(cloud))).warnings
    assert (cloud.spec.site.role, cloud.spec.site.promotions) == (Role.FENCED, ("1",))
    assert "plasma site promote" in warning


@in_virtual_time
async def test_a_project_does_not_inherit_the_trash_of_an_earlier_one_of_its_name():
    create_project = write(PROJECTS + "shop", Project(name="shop"))
    cloud = VirtualCloud(create_project, write(VMS + "db@shop", replace(SPEC, name="db@shop", uuid="f" + UUID[1:])))
    await vms.delete(cloud, "db@shop")
    assert (await only_entry(cloud)).entry.vm == "db@shop"
    cloud.erase(PROJECTS + "shop")
    create_project(cloud)
    assert not await trash.read_trash(cloud)


@with_cloud
async def test_only_a_global_administrator_restores_a_vm_of_a_deleted_project(cloud):
    await cloud.ok("ann", "PUT", "/v1/vms/web@shop", VM | {"running": False})
    await cloud.ok("ann", "DELETE", "/v1/vms/web@shop?wait=50s")
    project = (await cloud.client.get(PROJECTS + "shop")).first
    await cloud.client.delete(project.key)
    (entry,) = await cloud.ok("root", "GET", "/v1/trash")
    await cloud.refused("root", "POST", f"/v1/trash/{entry['id']}/restore", None, "there is no project")
    await cloud.client.put(project.key, project.value)
    await asyncio.sleep(5)  # The API has to learn of the project.
    assert await cloud.ok("ann", "GET", "/v1/trash") == []
    assert (await cloud.ok("root", "POST", f"/v1/trash/{entry['id']}/restore"))["vm"] == "web@shop"


@in_virtual_time
async def test_a_ceph_pool_is_not_removed_while_the_trash_has_one_of_its_disks():
    cloud = VirtualCloud(write(CEPH_POOLS + "default", {}))
    await vms.delete(cloud, "web")
    with pytest.raises(vms.VmError, match="in the trash"):
        await remove_pool(cloud, "default")


@pytest.mark.parametrize("ending", ["restore", "purge"])
@in_virtual_time
async def test_the_volumes_that_ec2_has_promised_to_keep_outlive_their_vm(ending):
    names = ("kept", "available", "ends", "own")
    attached = Devices(disks=tuple(Disk(volume=it, slot=at) for at, it in enumerate(("kept", "ends", "own"), 1)))
    cloud = VirtualCloud(edit(SPEC_KEY, volumes=[Volume(name=it, size_bytes=SIZE) for it in names], devices=attached))
    for name in names[:3]:
        cloud.write(f"{prefix_of('default')}vol-{name}", Record(vm=UUID, disk=name, device="d", keep=name == "kept"))
    await vms.delete(cloud, "web")
    view = await read_view(cloud, "default", UNRESTRICTED)
    assert (cloud.spec, view.instances, view.volumes.keys()) == (None, {}, {"vol-kept", "vol-available"})
    await getattr(trash, ending)(cloud, await only_entry(cloud))
    (spec,), view = specs(cloud), await read_view(cloud, "default", UNRESTRICTED)
    if ending == "restore":
        assert (spec.name, spec.devices, disks_of(spec).keys()) == ("web", attached, set(names))
        assert list(view.instances) == [instance_id(UUID)]
    else:
        assert (spec.deleted, {it.name for it in spec.volumes if it.deleted}) == (False, {"ends", "own"})


@in_virtual_time
async def test_a_deleted_disk_returns_from_its_snapshot():
    cloud = VirtualCloud()
    await vm_devices.delete_disk(cloud, "web", "data")
    assert (disks_of(cloud.spec), await list_snapshots(cloud, "web")) == ({}, [])
    assert not (await read_view(cloud, "default", UNRESTRICTED)).snapshots
    cloud.edit(COPIES_KEY, volumes={})
    await vms.delete(cloud, "web")
    found, _ = await trash.read_trash(cloud)
    assert (await trash.restore(cloud, found)).disk == "data"
    assert cloud.spec.volumes == (Volume(name="data", size_bytes=SIZE, image=f"snapshot:{found.entry.id}:data"),)
    assert not await trash.read_trash(cloud)


@in_virtual_time
async def test_a_forced_rollback_keeps_the_state_after_the_guest_has_ended():
    cloud = VirtualCloud(take_snapshot, edit(SPEC_KEY, running=True), edit(OWNER_KEY, phase="running", host="h1"))
    rollback = asyncio.create_task(request_rollback(cloud, "web", "nightly", None, force=True))
    await asyncio.sleep(5)
    assert len(cloud.keys(SNAPSHOTS)) == 1
    cloud.write(OWNER_KEY, OWNER)
    assert (await rollback).running
    assert [bool(it.expires_ns) for it in await list_snapshots(cloud, "web")] == [False, True]


REQUESTS = {
    "delete": lambda cloud, permanent: vms.delete(cloud, "web", purge=permanent),
    "delete a disk": lambda cloud, permanent: vm_devices.delete_disk(cloud, "web", "data", purge=permanent),
    "roll back": lambda cloud, permanent: request_rollback(cloud, "web", "nightly", None, undo=not permanent),
}


@pytest.mark.parametrize(
    ("name", "obstacles"),
    [
        *((name, [fill_drive]) for name in REQUESTS),
        ("delete", [write(LEVEL_KEY, 7), write(HOLD_KEY, b"")]),
        ("delete a disk", [servers(refusing="a")]),
        ("delete a disk", [servers(snapshot_holders=("a",))]),
        ("roll back", [servers(snapshot_holders=("a",))]),
    ],
)
@in_virtual_time
async def test_a_request_that_could_not_be_undone_needs_consent(name, obstacles):
    cloud = VirtualCloud(take_snapshot, *obstacles)
    with pytest.raises(CannotUndo):
        await REQUESTS[name](cloud, False)
    assert (cloud.spec, len(await list_snapshots(cloud, "web")), await trash.read_trash(cloud)) == (SPEC, 1, [])
    await REQUESTS[name](cloud, True)
    assert cloud.spec != SPEC


@in_virtual_time
async def test_a_deleted_snapshot_is_kept_for_a_day_from_its_deletion():
    with pytest.raises(CannotUndo):
        await trash_snapshot(VirtualCloud(take_snapshot, fill_drive), "web", "nightly", "--purge")
    cloud = VirtualCloud(take_snapshot)
    await trash_snapshot(cloud, "web", "nightly", "--purge")
    (kept,) = await list_snapshots(cloud, "web")
    assert (kept.name[:5], kept.created_ns, kept.description) == ("undo~", 0, "the deleted snapshot nightly")
    expiry, now_ns = TrashExpiry(cloud), time.time_ns()
    assert now_ns < kept.expires_ns <= now_ns + KEEP_NS
    for at_ns, is_deleted in ((now_ns, False), (now_ns + KEEP_NS + 1, True)):
        for now_s in (0, OVERDUE_S):
            await expiry.step(await read_prefixes(cloud, SNAPSHOTS), [], at_ns, now_s)
        assert cloud.read(SNAPSHOT.key, Snapshot).deleted == is_deleted


@in_virtual_time
async def test_a_vm_keeps_only_its_latest_deleted_snapshots_and_the_state_before_a_rollback():
    times = range(MAX_SNAPSHOTS, -1, -1)  # The last was never deleted.
    earlier = [replace(SNAPSHOT, id=f"1{at:015}", name=f"undo~{at}", trashed_ns=at) for at in times]
    cloud = VirtualCloud(take_snapshot, *(write(it.key, it) for it in earlier))
    await trash_snapshot(cloud, "web", "nightly", "--purge")
    assert [it.name for it in (SNAPSHOT, *earlier) if cloud.read(it.key, Snapshot).deleted] == ["undo~1"]


@pytest.mark.parametrize("is_store_restored", [False, True])
@in_virtual_time
async def test_entries_expire_after_a_day_unless_the_store_may_have_forgotten_their_restore(is_store_restored):
    undo = replace(SNAPSHOT, id="1" * 16, name="undo~1", created_ns=time.time_ns())
    cloud = VirtualCloud(take_snapshot, write(undo.key, undo))
    await vms.delete(cloud, "web")
    cloud.store_id += is_store_restored
    expiry, late_ns = TrashExpiry(cloud), time.time_ns() + KEEP_NS + 1

    async def step(now_ns, now_s):
        await expiry.step(await read_prefixes(cloud, TRASH, SNAPSHOTS), [], now_ns, now_s)
        return specs(cloud)[0].deleted, [cloud.read(it.key, Snapshot).deleted for it in (SNAPSHOT, undo)]

    for moment in ((late_ns, 0), (late_ns - KEEP_NS // 2, OVERDUE_S), (late_ns, 2 * OVERDUE_S)):
        assert await step(*moment) == (False, [False, False]), "a clock that is briefly wrong deletes nothing"
    assert await step(late_ns, 3 * OVERDUE_S) == (not is_store_restored, [False, True])


@pytest.mark.parametrize(
    ("free_bytes", "quota", "leaving", "evicted"),
    [
        (20, 100, (), ""),
        (12, 100, (), "a"),
        (8, 100, (), "ac"),
        (8, 100, ("live",), ""),
        (0, 100, (), "acd"),
        (20, 9, (), "a"),
        (20, 0, (), "abc"),
    ],
)
def test_the_oldest_entries_make_room_for_a_drive_or_a_project(free_bytes, quota, leaving, evicted):
    """The entry b is on another drive, and c is a snapshot of a live VM."""
    disks = {"d": "d", "c": "live", "b": "b", "a": "a"}
    kept = [Kept(key, ord(key), "shop", "default", disk, disk == "live") for key, disk in disks.items()]
    drives = usage({"a": 4, "d": 4, "live": 50}, free_bytes, snapshots={"live": 4}), usage({"b": 1}, 90)
    server = DiskServer(name="s", pool="default", address="", file_systems=drives)
    assert "".join(sorted(choose_evictions(kept, [server], {"shop": quota}, leaving))) == evicted


def test_a_vm_and_its_deleted_disk_count_once_against_the_quota():
    """This is what `terraform destroy` leaves of an instance with a large volume."""
    kept = [Kept("volume", 1, "shop", "default", "db", is_snapshot=True)]
    kept += [Kept("instance", 2, "shop", "default", "db", is_snapshot=False)]
    drive = usage({"db": 1}, 90, snapshots={"db": 6})
    server = DiskServer(name="s", pool="default", address="", file_systems=(drive,))
    assert [list(choose_evictions(kept, [server], {"shop": quota})) for quota in (7, 6)] == [[], ["volume"]]


@with_cloud
async def test_a_running_vm_frees_its_quota_and_its_network_and_returns_within_them(cloud):
    web = VM | {"network": "lan"}
    await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"vms": 1})
    await cloud.ok("ann", "PUT", "/v1/networks/lan@shop", LAN)
    before = await cloud.ok("ann", "PUT", "/v1/vms/web@shop?wait=50s", web)
    assert (await cloud.send("ann", "DELETE", "/v1/vms/web@shop?force=true&wait=50s")).status_code == 204
    (entry,) = await cloud.ok("ann", "GET", "/v1/trash")
    assert await cloud.ok("bob", "GET", "/v1/trash") == await cloud.ok("root", "GET", "/v1/vms") == []
    assert not [segment for _, segment in (await read_state(cloud.client)).segments if segment]

    await cloud.ok("ann", "PUT", "/v1/vms/other@shop", web | {"running": False})
    await cloud.refused("ann", "POST", f"/v1/trash/{entry['id']}/restore", None, "would exceed its quota")
    await cloud.ok("ann", "DELETE", "/v1/vms/other@shop?purge=true&wait=50s")
    await cloud.ok("ann", "POST", f"/v1/trash/{entry['id']}/restore")
    after = await cloud.ok("ann", "POST", "/v1/vms/web@shop/start?wait=50s")
    assert (after["uuid"], after["spec"], after["status"]["address"]) == (before["uuid"], before["spec"], "10.0.0.2")

    await cloud.ok("ann", "DELETE", "/v1/vms/web@shop?force=true&wait=50s")
    await cloud.ok("ann", "DELETE", "/v1/networks/lan@shop")
    (entry,) = await cloud.ok("ann", "GET", "/v1/trash")
    assert "has been deleted" in str(await cloud.ok("ann", "POST", f"/v1/trash/{entry['id']}/restore"))
    assert (await cloud.ok("ann", "GET", "/v1/vms/web@shop"))["spec"]["network"] == "none"
