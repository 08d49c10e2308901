"""A Describe action builds, decodes and transfers as much beside many instances as beside few."""

import collections
import contextlib
import uuid
from unittest.mock import Mock

import msgspec
import pytest

from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.vmc.ec2 import index, instances, view
from plasmacloud.vmc.ec2.actions import ACTIONS
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.query import parse_parameters, render_response
from plasmacloud.vmc.ec2.records import Record, derived_id
from plasmacloud.vmc.ec2.termination import is_leaving
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.records import REPORTS, VMS, VmSpec
from plasmacloud.vmc.service.vms.live_inventory import share_mirror
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time

UUIDS = [str(uuid.UUID(int=number << 100)) for number in range(1, 61)]
FIRST, VOLUME = instance_id(UUIDS[0]), derived_id("vol", UUIDS[0], "root")


def add_instance(client, number):
    spec = VmSpec(name=f"v{number}", uuid=UUIDS[number], image="ticker", running=False, network="user")
    client.write(VMS + spec.name, spec)
    client.write(prefix_of("default") + instance_id(spec.uuid), Record(vm=spec.uuid, tags={"Name": spec.name, "a": ""}))


async def describe(client, action, form):
    now = await view.read_view(client, "default", UNRESTRICTED)
    call = Call(client, UNRESTRICTED, now, "plasma", "", False, (), (), None, None)
    result = await ACTIONS[action].handler(call, parse_parameters(form, ACTIONS[action].parameters))
    assert b"lambda" not in render_response(action, "", result)
    return result


@contextlib.contextmanager
def counting(client, *functions):
    """Count the calls of functions, and the bytes that the store sends."""
    counts = collections.Counter()

    def counted(name, function, weight=lambda _: 1):
        def call(*arguments, **options):
            counts[name] += weight(result := function(*arguments, **options))
            return result

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in functions:
            patch.setattr(owner, name, counted(name, getattr(owner, name)))
        patch.setattr(client.store, "execute", counted("kilobytes", client.store.execute, lambda it: len(it) // 1000))
        yield counts


def where(name, value):
    return {"Filter.1.Name": name, "Filter.1.Value.1": value}


async def cost_of(action, form, size, *functions):
    client = VirtualClient()
    for number in range(size):
        add_instance(client, number)
    async with share_mirror(client):
        await describe(client, action, form)
        client.write(REPORTS + "v1", b"{}")
        with counting(client, *functions) as counts:
            return await describe(client, action, form), counts


@pytest.mark.parametrize(
    ("action", "form", "items"),
    [
        ("DescribeInstances", {"InstanceId.1": FIRST}, 1),
        ("DescribeInstances", where("instance-id", FIRST), 1),
        ("DescribeInstances", where("tag:Name", "v0"), 1),
        ("DescribeInstances", {"MaxResults": "5"}, 5),
        ("DescribeInstanceStatus", {"InstanceId.1": FIRST, "IncludeAllInstances": "true"}, 1),
        ("DescribeNetworkInterfaces", where("attachment.instance-id", FIRST), 1),
        ("DescribeNetworkInterfaces", {"NetworkInterfaceId.1": FIRST.replace("i-", "eni-")}, 1),
        ("DescribeVolumes", {"VolumeId.1": VOLUME}, 1),
        ("DescribeVolumes", where("attachment.instance-id", FIRST), 1),
        ("DescribeVolumes", {"MaxResults": "5"}, 5),
        ("DescribeVolumesModifications", {"VolumeId.1": VOLUME}, 1),
        ("DescribeTags", where("resource-id", FIRST), 2),
        ("DescribeTags", where("resource-type", "instance") | {"MaxResults": "5"}, 5),
        ("DescribeSubnets", {"SubnetId.1": view.USER_SUBNET}, 1),
        ("DescribeSubnets", {}, 1),
    ],
)
@in_virtual_time
async def test_a_request_for_some_resources_does_not_visit_the_others(action, form, items):
    functions = (view, "termination_of"), (view, "list_disks"), (index, "derived_id"), (msgspec.json, "decode")
    (few, few_cost), (many, many_cost) = [await cost_of(action, form, size, *functions) for size in (6, 60)]
    assert len(next(iter(few.values()))) == len(next(iter(many.values()))) == items
    assert many_cost == few_cost


@pytest.mark.parametrize(("name", "built"), [("v0", 1), ("new", 0)])
@in_virtual_time
async def test_the_check_of_a_new_instances_name_builds_no_other_instance(name, built):
    client = VirtualClient()
    for number in range(6):
        add_instance(client, number)
    call = Mock(view=await view.read_view(client, "default", UNRESTRICTED))
    with counting(client, (view, "termination_of")) as counts:
        assert not is_leaving(call, name)
    assert counts["termination_of"] == built


@in_virtual_time
async def test_listing_subnets_builds_one_instance_for_each_bridge():
    client = VirtualClient()
    for number in range(20):
        add_instance(client, number)
        client.edit(f"{VMS}v{number}", network="none", segment=f"bridge:br{number % 2}")
    with counting(client, (view, "termination_of")) as counts:
        subnets = (await describe(client, "DescribeSubnets", {}))["subnetSet"]
    assert {it["subnetId"] for it in subnets} == {"subnet-bridge-br0", "subnet-bridge-br1", view.USER_SUBNET}
    assert counts["termination_of"] == 2


@in_virtual_time
async def test_a_filter_computes_only_its_own_field_of_the_other_instances():
    functions = (instances, "_interface"), (instances, "attachment_of"), (instances, "reason_of")
    result, cost = await cost_of("DescribeInstances", where("tag:Name", "*v0"), 60, *functions)
    assert [it["instancesSet"][0]["instanceId"] for it in result["reservationSet"]] == [FIRST]
    assert +cost == {"_interface": 1, "attachment_of": 1, "reason_of": 1}


@in_virtual_time
async def test_the_shared_index_shows_each_change_at_once():
    client = VirtualClient()
    async with share_mirror(client):
        for number in range(3):
            add_instance(client, number)
            assert len((await describe(client, "DescribeVolumes", {}))["volumeSet"]) == number + 1
        client.edit(prefix_of("default") + FIRST, tags={"b": "c"})
        assert [
            it["key"] for it in (await describe(client, "DescribeTags", where("resource-id", FIRST)))["tagSet"]
        ] == ["b"]
        client.erase(VMS + "v0")
        assert not (await describe(client, "DescribeVolumes", where("volume-id", VOLUME)))["volumeSet"]


@pytest.mark.parametrize(("tag", "value"), [("Name", "v1"), ("team", "shop"), ("plasma:priority", "7")])
@in_virtual_time
async def test_a_tag_filter_finds_values_that_only_the_vm_has(tag, value):
    client = VirtualClient()
    for number in range(2):
        add_instance(client, number)
    client.erase(prefix_of("default") + instance_id(UUIDS[1]))
    client.edit(prefix_of("default") + FIRST, tags={"team": "old", "plasma:priority": "1"}, shared_keys=["team"])
    client.edit(VMS + "v0", tags=["team=shop"], priority=7)
    assert len((await describe(client, "DescribeInstances", where(f"tag:{tag}", value)))["reservationSet"]) == 1


@in_virtual_time
async def test_pages_of_tags_add_up_to_the_whole_list():
    client, paged, form = VirtualClient(), [], {"MaxResults": "3"}
    for number in range(5):
        add_instance(client, number)
    for _ in range(4):
        page = await describe(client, "DescribeTags", form)
        paged, form = paged + page["tagSet"], form | {"NextToken": page["nextToken"]}
    assert (len(paged), page["nextToken"]) == (10, None)
    assert paged == (await describe(client, "DescribeTags", {}))["tagSet"]
