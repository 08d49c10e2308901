"""What a termination does to the data and the name that it leaves behind."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from virtual_cloud import OWNER, OWNER_KEY, SNAPSHOT, SPEC, SPEC_KEY, UUID, VirtualCloud, edit, erase, write

from plasmacloud.base.problems import Problem
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.controller.termination import TERMINATIONS, complete
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.records import Record, derived_id
from plasmacloud.vmc.ec2.termination import TerminateInstances, terminate_instances, wait_for_name
from plasmacloud.vmc.ec2.view import read_view
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.trash import is_trashed
from plasmacloud.vmc.service.vms import deletion
from plasmacloud.vmc.service.vms.checks import check_name
from support.virtual_time import in_virtual_time

INSTANCE = instance_id(UUID)
VOLUME_KEY = prefix_of("default") + derived_id("vol", UUID, "data")
add_disk = edit(SPEC_KEY, devices=Devices(disks=(Disk(volume="data", slot=1),)))
run_guest = edit(OWNER_KEY, phase="running", host="h1")
end_guest = write(OWNER_KEY, OWNER)


def attach(cloud):
    """Give the VM a volume as a launch does."""
    add_disk(cloud)
    cloud.write(VOLUME_KEY, Record(vm=UUID, disk="data", device="/dev/sdb"))


def user(is_allowed):
    return Actor("ann", lambda action, _project, name: SimpleNamespace(allowed=is_allowed(action, name), why="denied"))


async def call_of(cloud, actor=UNRESTRICTED, project="default"):
    return Call(cloud, actor, await read_view(cloud, project, actor), "region", "", False, (), (), None, None)


async def terminate(cloud, *caller):
    await terminate_instances(await call_of(cloud, *caller), TerminateInstances(instance_id=[INSTANCE]))


def only_vm(cloud):
    (key,) = cloud.keys(VMS)
    return cloud.read(key, VmSpec)


@pytest.mark.parametrize("is_restored", [False, True])
@in_virtual_time
async def test_a_restored_store_completes_no_termination_since_it_may_have_been_cancelled(is_restored):
    cloud = VirtualCloud(attach, run_guest)
    await terminate(cloud)
    if is_restored:
        cloud.store_id += 1
    end_guest(cloud)
    await complete(cloud, "web")
    assert (cloud.spec is None, cloud.keys(TERMINATIONS)) == (not is_restored, [])


@in_virtual_time
async def test_a_volume_that_is_detached_during_the_shutdown_outlives_its_instance():
    cloud = VirtualCloud(attach, run_guest)
    await terminate(cloud)
    edit(SPEC_KEY, devices=Devices())(cloud)
    end_guest(cloud)
    await complete(cloud, "web")
    kept = [cloud.read(key, VmSpec) for key in cloud.keys(VMS) if not is_trashed(key.removeprefix(VMS))]
    assert [[volume.deleted for volume in spec.volumes] for spec in kept if not spec.deleted] == [[False]]


@pytest.mark.parametrize("is_tagged", [False, True])
@in_virtual_time
async def test_a_disk_that_another_interface_has_added_outlives_its_instance(is_tagged):
    cloud = VirtualCloud(add_disk, *[write(VOLUME_KEY, Record(vm=UUID, disk="data", tags={"a": "b"}))] * is_tagged)
    await terminate(cloud)
    holder = only_vm(cloud)
    assert (holder.name[:11], holder.deleted, holder.volumes) == ("web-volumes", False, SPEC.volumes)


@in_virtual_time
async def test_a_holder_has_a_valid_name_in_a_project_with_the_longest_name():
    name = f"{'w' * 27}@{'p' * 32}"
    cloud = VirtualCloud(erase(SPEC_KEY, OWNER_KEY), write(VMS + name, replace(SPEC, name=check_name(name))))
    await terminate(cloud, UNRESTRICTED, project_of(name))
    assert check_name(only_vm(cloud).name).startswith("wwwwwwwwww-volumes-")


@in_virtual_time
async def test_a_launch_that_takes_the_name_of_a_holder_deletes_none_of_its_disks():
    cloud = VirtualCloud(attach, write(prefix_of("default") + INSTANCE, Record(vm=UUID, final_starts=0, ended_s=1)))
    await wait_for_name(await call_of(cloud), "web")
    holder = only_vm(cloud)
    assert (holder.name[:11], holder.deleted, holder.volumes) == ("web-volumes", False, SPEC.volumes)


@in_virtual_time
async def test_a_snapshot_during_the_shutdown_does_not_free_the_root_disk_from_a_policy():
    cloud, ann = VirtualCloud(attach, run_guest), user(lambda action, name: (action, name) != ("vm.export", "web"))
    await terminate(cloud, ann)
    cloud.write(SNAPSHOT.key, SNAPSHOT)
    end_guest(cloud)
    await complete(cloud, "web")
    with pytest.raises(Problem):
        await wait_for_name(await call_of(cloud, ann), "web")
    assert (only_vm(cloud).name, only_vm(cloud).deleted) == ("web", False)


@in_virtual_time
async def test_kept_volumes_stay_visible_to_a_user_who_may_use_only_the_name_of_their_instance():
    cloud, ann = VirtualCloud(), user(lambda _action, name: name == "web")
    await terminate(cloud, ann)
    call = await call_of(cloud, ann)
    assert (list(call.view.holders), [it.disk.name for it in call.view.volumes.values()]) == ([INSTANCE], ["data"])
    with pytest.raises(Problem):
        await wait_for_name(call, "web")
    await wait_for_name(await call_of(cloud), "web")
    assert only_vm(cloud).name.startswith("web-volumes-")


@in_virtual_time
async def test_a_deletion_does_not_free_a_kept_volume_from_a_policy():
    cloud = VirtualCloud(add_disk, write(VOLUME_KEY, Record(vm=UUID, disk="data", device="/dev/sdb", keep=True)))
    ann, spec = user(lambda action, name: (action, name) != ("vm.export", "web")), cloud.spec
    with pytest.raises(Problem, match="denied"):
        await deletion.delete(cloud, "web", purge=True, actor=ann)
    assert (cloud.spec, cloud.keys(TERMINATIONS)) == (spec, [])
    await deletion.delete(cloud, "web", purge=True, actor=user(lambda *_: True))
    assert only_vm(cloud).name.startswith("web-volumes-")
