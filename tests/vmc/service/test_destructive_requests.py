"""A request that overwrites, deletes or copies data has no effect unless its preconditions hold when it commits."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace
from virtual_cloud import (
    COPIES,
    COPIES_KEY,
    EXPORT,
    EXPORT_KEY,
    OWNER,
    OWNER_KEY,
    SIZE,
    SNAPSHOT,
    SPEC,
    SPEC_KEY,
    UUID,
    Guarded,
    VirtualCloud,
    both,
    edit,
    erase,
    servers,
    write,
)

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.files.free_space import Fullness
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.sim.cloud.store import STORE_ID
from plasmacloud.vmc.ec2 import retained_volumes, snapshots, termination, volumes
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import read_view
from plasmacloud.vmc.host.qemu.platform_options import generation_id
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.bad_blocks import Resolution
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS
from plasmacloud.vmc.model.devices import Devices, Disk, GuestStatus, Plugged
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.hardware import FIRST_WITH_HOT_PLUG
from plasmacloud.vmc.model.known_servers import KnownServer
from plasmacloud.vmc.model.records import (
    ALIVE,
    DEATHS,
    DRAINS,
    OWNERS,
    REPORTS,
    SERVERS,
    VMS,
    ConfirmedDeath,
    Report,
    RunState,
    VmSpec,
    Volume,
)
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, snapshot_image
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.model.trash import TRASH, is_trashed, is_undo
from plasmacloud.vmc.model.vm_definitions import ORPHANS, Orphan, VmDefinition
from plasmacloud.vmc.service import hosts, vm_devices, vms
from plasmacloud.vmc.service.adoption import adopt_disk
from plasmacloud.vmc.service.bad_blocks import ask_primary
from plasmacloud.vmc.service.ceph_pools import remove_pool
from plasmacloud.vmc.service.confirm_dead import confirm_dead
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.freeze import frozen, while_frozen
from plasmacloud.vmc.service.moving import plan
from plasmacloud.vmc.service.moving.operation import move_vm
from plasmacloud.vmc.service.moving.staging import cancel_move
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS
from plasmacloud.vmc.service.promotion import promote_replica
from plasmacloud.vmc.service.requests.image_requests import delete_image
from plasmacloud.vmc.service.requests.rename import rename
from plasmacloud.vmc.service.snapshots.copies import clone_vm
from plasmacloud.vmc.service.snapshots.operations import create_snapshot, delete_snapshot
from plasmacloud.vmc.service.snapshots.rollback import request_rollback
from plasmacloud.vmc.service.vms import actions
from plasmacloud.vmc.storage.shared.images.protocol import DeleteImage, ListBadBlocks, ReadDisk, TakeSnapshot
from support.virtual_time import in_virtual_time

OTHER = replace(SPEC, name="db", uuid="f" + UUID[1:], volumes=())
WITH_DISK = Devices(disks=(Disk(volume="data", slot=1),))
REPORT = Report(uuid=UUID, generation=2, host="h1", state=RunState.RUNNING)

start = edit(SPEC_KEY, running=True, starts=1)
protect = edit(SPEC_KEY, deletion_protection=True)
attach = edit(SPEC_KEY, devices=WITH_DISK)
take_snapshot = write(SNAPSHOT.key, SNAPSHOT)
remove_disk = erase(OWNER_KEY, EXPORT_KEY, COPIES_KEY)
host_returns = write(ALIVE + "h1", {"incarnation": "1"})
NEARLY_FULL = FileSystemUsage(
    mount="/", level=Fullness.NEARFULL, free_bytes=5, total_bytes=100, margins={}, replicas={SPEC.disk: 1}
)
fill_drive = edit(records.SERVERS + "default/b", file_systems=[NEARLY_FULL])
KNOWN_B = KnownServer(DiskServer(name="b", pool="default", address="b:1", host="b"))
power_off_b = both(erase(records.SERVERS + "default/b"), write(KNOWN_B.key, KNOWN_B))
drop_secondary = edit(COPIES_KEY, replica="", in_sync=False)
ROLLBACKS = {
    "a requested rollback": edit(SPEC_KEY, rollback="5:s"),
    "an unfinished rollback": edit(COPIES_KEY, restoring="5:s"),
}
GUESTS = {
    phase: edit(OWNER_KEY, phase=phase, host="h1")
    for phase in ("fencing", "starting", "running", "migrating", "stopping")
}


def roles(*chosen):
    return {role: edit(SPEC_KEY, site=SiteLink(role=role)) for role in chosen}


READ_ONLY = roles(Role.STANDBY, Role.FENCED, Role.DRAINING, Role.PROMOTING)


def has(key, **fields):
    return lambda cloud: (record := cloud.read(key)) is not None and fields.items() <= record.items()


def is_in_trash(cloud):
    return any(is_trashed(key) for key in cloud.keys(VMS))


def has_lost_volume(cloud):
    if is_in_trash(cloud):
        return True
    spec = cloud.spec or next(cloud.read(key, VmSpec) for key in cloud.keys(VMS + "web-volumes-"))
    return spec.deleted or spec.volumes[0].deleted


async def briefly(request):
    """Interrupt a request that keeps waiting."""
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(request, 1)


async def read_disk(cloud):
    async with open_disk(cloud, cloud.spec, None):
        pass


SOURCE = plan.IdleDisk(SPEC, OWNER, EXPORT, COPIES)
STAGING = plan.staging_spec(SOURCE, "fast", "abc", SOURCE.fingerprint(STORE_ID))
STAGING_KEY, STAGED_COPIES_KEY = VMS + STAGING.name, records.COPIES + STAGING.disk
finish_copy = both(
    write(STAGING_KEY, STAGING),
    write(OWNERS + STAGING.name, replace(OWNER, generation=1)),
    write(records.EXPORTS + STAGING.name, replace(EXPORT, generation=1)),
    write(
        STAGED_COPIES_KEY, replace(COPIES, vm=STAGING.name, pool="fast", server="c", replica="d", holders=("c", "d"))
    ),
)
ORPHAN = Orphan(server="a", definition=VmDefinition(SPEC), copies=COPIES, generation=7)
report_orphan = write(f"{ORPHANS}a/{SPEC.disk}", ORPHAN)

REQUESTS = {
    "create": Guarded(
        lambda cloud: vms.create(cloud, OTHER),
        has(VMS + "db", uuid=OTHER.uuid),
        until_commit={
            "a VM of that name": write(VMS + "db", replace(SPEC, name="db")),
            "the owner of a predecessor": write(OWNERS + "db", OWNER),
        },
    ),
    "start": Guarded(
        lambda cloud: vms.start(cloud, "web"),
        has(SPEC_KEY, running=True),
        until_commit={"a deletion": edit(SPEC_KEY, deleted=True), "staging": edit(SPEC_KEY, staging="x"), **READ_ONLY},
    ),
    "delete": Guarded(
        lambda cloud: vms.delete(cloud, "web"),
        is_in_trash,
        before=GUESTS | roles(Role.FENCED, Role.DRAINING),
        until_commit={"protection": protect, **roles(Role.FENCED, Role.DRAINING)},
    ),
    "purge": Guarded(
        lambda cloud: vms.delete(cloud, "web", purge=True),
        has(SPEC_KEY, deleted=True),
        before=GUESTS,
        until_commit={"protection": protect, **roles(Role.FENCED, Role.DRAINING)},
    ),
    "delete by force": Guarded(
        lambda cloud: vms.delete(cloud, "web", force=True),
        is_in_trash,
        until_commit={"protection": protect, "a guest that has not ended": GUESTS["stopping"]},
    ),
    "delete a disk": Guarded(
        lambda cloud: vm_devices.delete_disk(cloud, "web", "data"),
        has_lost_volume,
        before=GUESTS | READ_ONLY,
        until_commit={"protection": protect, "an attachment": attach},
    ),
    "delete a disk that the guest has released": Guarded(
        lambda cloud: vm_devices.delete_disk(cloud, "web", "data"),
        has_lost_volume,
        setup=(GUESTS["running"], write(REPORTS + "web", REPORT)),
        before={"a report of an earlier generation": edit(OWNER_KEY, generation=3)},
        until_commit={
            "a brief attachment": both(
                edit(SPEC_KEY, cpus=2), edit(REPORTS + "web", plugged=Plugged(devices=WITH_DISK))
            )
        },
    ),
    "resize": Guarded(
        lambda cloud: vms.change(cloud, "web", disk_bytes=2 * SIZE),
        has(SPEC_KEY, disk_bytes=2 * SIZE),
        before={"a larger disk": edit(COPIES_KEY, size_bytes=3 * SIZE)},
    ),
    "rename": Guarded(
        lambda cloud: rename(cloud, "web", "db"),
        has(VMS + "db", uuid=UUID),
        before={"an offline replica": erase(SERVERS + "default/b"), "a disk in creation": erase(COPIES_KEY), **GUESTS},
        until_commit={
            "a start": start,
            "a placement": GUESTS["fencing"],
            "a VM of that name": write(VMS + "db", OTHER),
            "a new replica": edit(COPIES_KEY, others=["offline"]),
        },
    ),
    "read the disk": Guarded(
        read_disk,
        lambda cloud: cloud.has_received(ReadDisk),
        before={
            "another VM's disk": edit(COPIES_KEY, uuid="other"),
            "an offline primary": erase(records.IMAGE_SERVERS + "default/a"),
            **ROLLBACKS,
        },
    ),
    "zero bad blocks": Guarded(
        lambda cloud: ask_primary(cloud, "web", None, Resolution(action="zero")),
        lambda cloud: cloud.has_received(ListBadBlocks),
        before={"an offline replica": power_off_b, "a replica that has just returned": drop_secondary},
    ),
    "zero bad blocks after a confirmed death": Guarded(
        lambda cloud: ask_primary(cloud, "web", None, Resolution(action="zero")),
        lambda cloud: cloud.has_received(ListBadBlocks),
        setup=(power_off_b, drop_secondary, write(DEATHS + "b", ConfirmedDeath(operator="", reason="", since_ns=1))),
        before={"a host that is only drained": both(erase(DEATHS + "b"), write(DRAINS + "b", {}))},
    ),
    "take a snapshot": Guarded(
        lambda cloud: create_snapshot(cloud, "web", "nightly", None),
        lambda cloud: cloud.has_received(TakeSnapshot),
        before={
            "a snapshot of that name": take_snapshot,
            "an unfinished copy": edit(SPEC_KEY, volumes=[Volume(name="new", image=snapshot_image(SNAPSHOT.id, ""))]),
            **ROLLBACKS,
        },
    ),
    "delete a snapshot": Guarded(
        lambda cloud: delete_snapshot(cloud, "web", "nightly"),
        has(SNAPSHOT.key, deleted=True, holders=["a", "b"]),
        setup=(take_snapshot,),
        before={"another VM of that name": edit(SPEC_KEY, uuid="other")},
        until_commit={"a lost replica": edit(SNAPSHOT.key, holders=["a"])},
    ),
    "clone a snapshot": Guarded(
        lambda cloud: clone_vm(cloud, "web", "db", None, snapshot="nightly"),
        has(VMS + "db"),
        setup=(take_snapshot,),
        before={"its loss": edit(SNAPSHOT.key, holders=[]), "its deletion": edit(SNAPSHOT.key, deleted=True)},
    ),
    "roll back": Guarded(
        lambda cloud: briefly(request_rollback(cloud, "web", "nightly", None)),
        lambda cloud: cloud.spec.rollback,
        setup=(take_snapshot,),
        before={
            "a lost snapshot": edit(SNAPSHOT.key, holders=[]),
            "a full primary": servers(refusing="a"),
            "a full secondary": servers(refusing="b"),
            "a smaller volume": edit(COPIES_KEY, volumes={"data": SIZE // 2}),
            "a deleted volume": edit(SPEC_KEY, volumes=[Volume(name="data", deleted=True)]),
        },
        until_commit={
            "protection": protect,
            "a guest": both(start, GUESTS["running"]),
            "a start and a stop": both(edit(SPEC_KEY, starts=1), GUESTS["stopping"]),
            "another VM of that name": both(edit(SPEC_KEY, uuid=UUID[:-1]), edit(COPIES_KEY, uuid=UUID[:-1])),
            "the snapshot's deletion": both(edit(SPEC_KEY, cpus=2), edit(SNAPSHOT.key, deleted=True)),
            **roles(Role.FENCED),
        },
    ),
    "power off for a rollback": Guarded(
        lambda cloud: briefly(request_rollback(cloud, "web", "nightly", None, force=True)),
        has(SPEC_KEY, running=False),
        setup=(take_snapshot, start, GUESTS["running"]),
        before={"protection": protect, "a full secondary": servers(refusing="b")},
    ),
    "promote an outdated replica": Guarded(
        lambda cloud: promote_replica(cloud, "web", "b"),
        has(COPIES_KEY, forced=True, server="b"),
        setup=(edit(COPIES_KEY, replica="", in_sync=False), erase(SERVERS + "default/a")),
        before={"no replica": edit(COPIES_KEY, holders=["a"]), "an offline server": erase(SERVERS + "default/b")},
        until_commit={"a current replica": edit(COPIES_KEY, server="c")},
    ),
    "finish a move": Guarded(
        lambda cloud: briefly(move_vm(cloud, "web", "fast", None)),
        has(SPEC_KEY, pool="fast"),
        setup=(finish_copy,),
        before={
            "an open export": edit(EXPORT_KEY, name="open"),
            "an unfenced generation": edit(EXPORT_KEY, generation=1),
            "a later run": both(edit(OWNER_KEY, generation=3), edit(EXPORT_KEY, generation=3)),
            "a later rollback": edit(COPIES_KEY, restored="5:s"),
            "a restored store": servers(store_id=2),
            "a replica that may be newer": edit(COPIES_KEY, awaited=["b"]),
            "a pending promotion": edit(COPIES_KEY, forced=True),
            "a recovered volume": edit(COPIES_KEY, recovered=["data"]),
            "a missing volume": edit(STAGED_COPIES_KEY, volumes={}),
            "a short volume": edit(STAGED_COPIES_KEY, volumes={"data": SIZE // 2}),
            "fewer replicas": both(edit(STAGED_COPIES_KEY, replica="", in_sync=False), erase(SERVERS + "fast/d")),
            "an offline copy": erase(SERVERS + "fast/c", SERVERS + "fast/d"),
            **ROLLBACKS,
            **READ_ONLY,
        },
        until_commit={
            "a start": start,
            "a snapshot": take_snapshot,
            "a cancellation": edit(STAGING_KEY, deleted=True),
            "a diverged replica": edit(COPIES_KEY, diverged={"b": []}),
            "a resync of the copy": edit(STAGED_COPIES_KEY, in_sync=False),
        },
    ),
    "move without a disk": Guarded(
        lambda cloud: briefly(move_vm(cloud, "web", "fast", None)),
        has(SPEC_KEY, pool="fast"),
        setup=(remove_disk,),
        before={"an orphan": report_orphan, "a clone": edit(SPEC_KEY, image=snapshot_image(SNAPSHOT.id, ""))},
        until_commit={"a start": start, "an owner": write(OWNER_KEY, OWNER), "an export": write(EXPORT_KEY, EXPORT)},
    ),
    "cancel a move": Guarded(
        lambda cloud: cancel_move(cloud, "web", None),
        has(STAGING_KEY, deleted=True, pool="fast"),
        setup=(finish_copy,),
        before={
            "a lost original": edit(EXPORT_KEY, data_missing=True),
            "an unreadable original": servers(refusing="a"),
            "an original without its root volume": servers(sizes={}),
            "a used copy": edit(records.EXPORTS + STAGING.name, generation=2),
            "a restored store": servers(store_id=2),
        },
        until_commit={"the end of the move": edit(STAGING_KEY, deleted=True, pool="default")},
    ),
    "adopt a disk": Guarded(
        lambda cloud: adopt_disk(cloud, SPEC.disk),
        has(OWNER_KEY, generation=ORPHAN.generation + 1),
        setup=(remove_disk, report_orphan),
        until_commit={"a start": write(OWNER_KEY, OWNER), "a disk": write(COPIES_KEY, COPIES)},
    ),
    "delete an image": Guarded(
        lambda cloud: delete_image(cloud, "iso", "default", None, force=False),
        lambda cloud: cloud.has_received(DeleteImage),
        setup=(remove_disk,),
        before={
            "a root disk": edit(SPEC_KEY, image="iso"),
            "a volume": edit(SPEC_KEY, volumes=[Volume(name="data", image="iso")]),
        },
    ),
    "remove a Ceph pool": Guarded(
        lambda cloud: remove_pool(cloud, "fast"),
        lambda cloud: not cloud.keys(CEPH_POOLS),
        setup=(write(CEPH_POOLS + "fast", {}),),
        until_commit={"a VM": both(edit(SPEC_KEY, pool="fast"), write(POOL_ALLOCATIONS + "fast", b""))},
    ),
    "confirm a death": Guarded(
        lambda cloud: confirm_dead(cloud, "h1", operator="admin", reason="fire"),
        has(DEATHS + "h1"),
        setup=(write(DRAINS + "h1", {}),),
        until_commit={"a lease": host_returns},
    ),
    "remove a host": Guarded(
        lambda cloud: hosts.remove(cloud, "h1"),
        lambda cloud: not cloud.keys(DRAINS),
        setup=(write(DRAINS + "h1", {}),),
        before=GUESTS,
        until_commit={"a lease": host_returns},
    ),
}


def ec2(action, *parameters):
    async def request(cloud):
        view = await read_view(cloud, "default", UNRESTRICTED)
        call = Call(cloud, UNRESTRICTED, view, "region", "", False, (), ("vm.export", "vm.put"), None, None)
        await briefly(action(call, *parameters))

    return request


INSTANCE, VOLUME_KEY = instance_id(UUID), prefix_of("default") + "vol-1"
keep_volume = write(VOLUME_KEY, Record(vm=UUID, disk="data", keep=True))
terminate = ec2(termination.terminate_instances, termination.TerminateInstances(instance_id=[INSTANCE]))
move_volume = ec2(
    volumes.attach_volume, volumes.AttachVolume(volume_id="vol-1", instance_id=instance_id(OTHER.uuid), device="sdf")
)


def delete_snapshots(cloud):
    cloud.snapshot_holders = ()
    for key in cloud.keys(SNAPSHOTS):
        cloud.edit(key, deleted=True)


REQUESTS |= {
    "EC2: terminate": Guarded(
        terminate,
        has_lost_volume,
        setup=(attach, write(VOLUME_KEY, Record(vm=UUID, disk="data", device="/dev/sdb"))),
        before={"a snapshot": take_snapshot, "a retained volume": keep_volume, **GUESTS, **READ_ONLY},
        until_commit={"a detachment": edit(SPEC_KEY, devices={}), "protection": protect},
    ),
    "EC2: terminate into the trash": Guarded(
        terminate, lambda cloud: cloud.keys(TRASH), before={"a nearly full drive": fill_drive}
    ),
    "EC2: terminate but keep a volume": Guarded(
        terminate,
        has(prefix_of("default") + INSTANCE),
        before={"a guest": GUESTS["stopping"]},
        until_commit={"protection": protect, **roles(Role.FENCED)},
    ),
    "EC2: delete an empty holder": Guarded(
        ec2(retained_volumes.delete_empty_holders),
        is_in_trash,
        setup=(edit(SPEC_KEY, volumes=[]), write(prefix_of("default") + INSTANCE, Record(vm=UUID, final_starts=0))),
        before={"a snapshot": take_snapshot},
        until_commit={
            "protection": protect,
            "a volume": write(SPEC_KEY, SPEC),
            "a later run": edit(SPEC_KEY, starts=1),
        },
    ),
    "EC2: move a volume": Guarded(
        move_volume,
        has_lost_volume,
        setup=(keep_volume, write(VMS + "db", OTHER)),
        before={
            "a replica without the snapshot": servers(snapshot_holders=("a",)),
            "another pool": edit(VMS + "db", pool="fast"),
            **GUESTS,
            **READ_ONLY,
        },
        until_commit={"the loss of the snapshot": delete_snapshots},
    ),
    "EC2: move a volume without data": Guarded(
        move_volume,
        lambda cloud: any(not volume.image for volume in cloud.read(VMS + "db", VmSpec).volumes),
        setup=(remove_disk, keep_volume, write(VMS + "db", OTHER)),
        until_commit={
            "its creation": write(COPIES_KEY, COPIES),
            "an attachment": attach,
            "another VM with the target's name": edit(VMS + "db", uuid="e" + UUID[1:]),
        },
    ),
    "EC2: delete a snapshot": Guarded(
        ec2(snapshots.delete_snapshot, snapshots.DeleteSnapshot(snapshot_id="snap-1")),
        lambda cloud: is_undo(cloud.read(SNAPSHOT.key)["name"]),
        setup=(
            write(SNAPSHOT.key, replace(SNAPSHOT, name="snap-1")),
            write(prefix_of("default") + "snap-1", Record(vm=UUID)),
        ),
        before={
            "a volume that will be created from it": write(VOLUME_KEY, Record(snapshot="snap-1")),
            "a nearly full drive": fill_drive,
        },
    ),
}


@pytest.mark.parametrize("name", REQUESTS)
@in_virtual_time
async def test_a_request_has_no_effect_after_any_of_its_obstacles(name, monkeypatch):
    monkeypatch.setattr(vms.writes, "ATTEMPTS", 3)
    await REQUESTS[name].check()


@in_virtual_time
async def test_an_adoption_continues_the_newest_replica_above_every_generation():
    newer = replace(ORPHAN, server="b", copies=replace(COPIES, epoch=2, server="b", replica="c"), generation=3)
    cloud = VirtualCloud(remove_disk, erase(SPEC_KEY), report_orphan, write(f"{ORPHANS}b/{SPEC.disk}", newer))
    with pytest.raises(vms.BadName):
        await adopt_disk(cloud, SPEC.disk, "web@other")
    await adopt_disk(cloud, SPEC.disk)
    assert has(COPIES_KEY, epoch=2, awaited=["b", "c"])(cloud)
    assert has(OWNER_KEY, generation=8)(cloud)


@in_virtual_time
async def test_ending_the_wait_for_a_replica_ends_the_guests_generation():
    cloud = VirtualCloud(edit(COPIES_KEY, awaited=["b"]), edit(OWNER_KEY, generation=7))
    assert await promote_replica(cloud, "web") == "a"
    assert has(COPIES_KEY, awaited=[], seen_generation=100_007)(cloud)


@in_virtual_time
async def test_a_promotion_tells_the_guest_that_it_has_gone_back_in_time():
    before = generation_id((cloud := VirtualCloud(*REQUESTS["promote an outdated replica"].setup)).spec)
    await promote_replica(cloud, "web")
    assert (generation_id(cloud.spec) != before, cloud.spec.rollback) == (True, "")


@in_virtual_time
async def test_a_dry_run_promotes_no_replica():
    cloud = VirtualCloud(*REQUESTS["promote an outdated replica"].setup)
    assert await promote_replica(cloud, "web", dry_run=True) == "b"
    assert has(COPIES_KEY, server="a")(cloud)


@in_virtual_time
async def test_a_rollback_that_is_not_forced_leaves_a_guest_running():
    cloud = VirtualCloud(take_snapshot, start, GUESTS["running"])
    with pytest.raises(vms.VmRuns):
        await request_rollback(cloud, "web", "nightly", None)
    assert cloud.spec.running


@pytest.mark.parametrize(("delay_s", "state"), [(5, "ready"), (60, "replicating")])
@in_virtual_time
async def test_a_snapshot_is_reported_as_ready_only_once_every_replica_has_it(delay_s, state):
    cloud = VirtualCloud(servers(snapshot_holders=("a",)))
    asyncio.get_running_loop().call_later(delay_s, lambda: cloud.edit(*cloud.keys(SNAPSHOTS), holders=["a", "b"]))
    assert (await create_snapshot(cloud, "web", "nightly", None)).state == state


@pytest.mark.parametrize("answer", ["frozen", "not_frozen", "none"])
@in_virtual_time
async def test_a_copy_counts_as_quiesced_only_if_the_guest_has_confirmed_this_request(answer):
    cloud = VirtualCloud(write(REPORTS + "web", replace(REPORT, guest=GuestStatus(agent=True, frozen="earlier"))))

    def respond():
        cloud.edit(REPORTS + "web", guest={"agent": True, answer: cloud.read(records.FREEZES + "web")["id"]})

    asyncio.get_running_loop().call_later(1, respond)
    async with frozen(cloud, "web") as is_quiesced:
        assert is_quiesced == (answer == "frozen")
        request = cloud.read(records.FREEZES + "web")
        async with frozen(cloud, "web") as is_second_quiesced:
            assert (is_second_quiesced, cloud.read(records.FREEZES + "web")) == (False, request)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, (True, True)), ({"freeze": False}, (False, False)), ({"freeze_timeout_s": 3}, (True, False))],
)
@in_virtual_time
async def test_a_vm_chooses_whether_and_for_how_long_it_is_frozen(settings, expected):
    cloud = VirtualCloud(write(REPORTS + "web", replace(REPORT, guest=GuestStatus(agent=True))))

    def respond():
        if request := cloud.read(records.FREEZES + "web"):
            assert request["timeout_s"] == settings.get("freeze_timeout_s", 0)
            cloud.edit(REPORTS + "web", guest={"agent": True, "frozen": request["id"]})

    asyncio.get_running_loop().call_later(1, respond)
    assert await while_frozen(cloud, replace(cloud.spec, **settings), lambda it: asyncio.sleep(5, it)) == expected


@pytest.mark.parametrize("by_user", [False, True])
@in_virtual_time
async def test_a_freeze_outlasts_the_pause_for_a_disk_move_but_does_not_wait_for_a_user(by_user):
    paused = replace(REPORT, state=RunState.PAUSED, guest=GuestStatus(agent=True))
    cloud = VirtualCloud(edit(SPEC_KEY, paused=by_user), write(REPORTS + "web", paused))

    def resume():
        if request := cloud.read(records.FREEZES + "web"):
            cloud.edit(REPORTS + "web", state="running", guest={"agent": True, "frozen": request["id"]})

    asyncio.get_running_loop().call_later(1, resume)
    async with frozen(cloud, "web") as is_quiesced:
        assert is_quiesced != by_user


@in_virtual_time
async def test_a_paused_guest_can_be_reset_unless_its_user_has_paused_it():
    paused = replace(REPORT, state=RunState.PAUSED, hardware=FIRST_WITH_HOT_PLUG)
    cloud = VirtualCloud(start, GUESTS["running"], write(REPORTS + "web", paused))
    assert (await actions.reset(cloud, "web")).reset
    cloud.edit(SPEC_KEY, paused=True)
    with pytest.raises(PlasmaError, match="only a running VM can be reset"):
        await actions.reset(cloud, "web")


@in_virtual_time
async def test_a_forced_rollback_is_abandoned_if_the_vm_is_started_while_it_stops():
    cloud = VirtualCloud(take_snapshot, start, GUESTS["running"])
    asyncio.get_running_loop().call_later(1, both(start, write(OWNER_KEY, OWNER)), cloud)
    with pytest.raises(PlasmaError, match="started or replaced"):
        await request_rollback(cloud, "web", "nightly", None, force=True)


@in_virtual_time
async def test_a_rollback_gives_way_to_a_start_that_the_controller_has_not_seen_yet():
    cloud = VirtualCloud(take_snapshot)
    cloud.before_request = lambda _: cloud.calls and not cloud.spec.running and start(cloud)
    with pytest.raises(vms.Busy, match="was started"):
        await request_rollback(cloud, "web", "nightly", None)
