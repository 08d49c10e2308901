"""Each EC2 action needs each of its permissions, and lists show only what the caller may see at that endpoint."""

import itertools
import re
from types import SimpleNamespace
from unittest import mock

import pytest
from botocore.exceptions import ClientError
from ec2_requests import KEY, SMALL, SSH, add_router, add_snapshot, instances, reach, refused, run, specs, subnet

from plasmacloud.base.problems import Problem
from plasmacloud.common.network_model import records as network
from plasmacloud.identity import records as iam
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.decisions import NEEDED, Decision
from plasmacloud.vmc.ec2 import launch, termination
from plasmacloud.vmc.ec2.actions import ACTIONS, is_read_only
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.ec2_keys import PREFIX
from plasmacloud.vmc.model.storage_records import PoolRecord
from support.permissions import DENIAL, denied

pytestmark = [pytest.mark.slow]

NEEDS = {
    "RunInstances": ["vm.put ?*@*", "vm.start ?*@*"],
    "ModifyInstanceAttribute|AttachVolume": ["vm.put web@*"],
    "StartInstances": ["vm.start web@*"],
    "StopInstances": ["vm.stop web@*"],
    "RebootInstances": ["vm.restart web@*"],
    "TerminateInstances": ["vm.delete web@*", "vm.stop web@*", "network.change web@*"],
    "GetConsoleOutput": ["vm.console web@*"],
    "CreateImage": ["vm.export web@*", "image.put new@*"],
    "DeregisterImage": ["image.delete own@*"],
    "ModifyImageAttribute": ["image.put own@*"],
    "(Create|Detach|Modify)Volume|.*KeyPair|.*PlacementGroup": ["vm.put *"],
    "DeleteVolume": ["vm.delete vol-*"],
    "CreateSnapshot": ["vm.snapshot vol-*"],
    "DeleteSnapshot": ["vm.delete-snapshot web@*"],
    "(Create|Delete)Tags": ["vm.put web@*"],
    ".*(Subnet|SecurityGroup|Ingress|Egress|Address)|ModifySecurityGroupRules": ["network.change ?*@*"],
    "DescribeImage.*": ["image.read @*"],
    "Describe(Vpc|Subnet|SecurityGroup|Address).*": ["network.read @*"],
    "Describe.*": [],
}
"""What the requests of `requests_for_all_actions` need besides vm.read. The first pattern that matches applies."""


def requests_for_all_actions(cloud, project):
    """Create one resource of each kind, and return valid parameters for each action that needs any."""
    ec2 = cloud.ec2(project)
    pool = PoolRecord(name="default", address="127.0.0.1:10809", images=("ticker", f"own@{project}"))
    cloud.put(records.POOLS + "default", pool)
    lan = subnet(ec2)
    add_router(cloud, project)
    instance = run(ec2, "web", SubnetId=lan, UserData="a password", Placement={"GroupName": "apart"})
    reach(ec2, "running", instance)
    add_snapshot(cloud, specs(cloud, project)["web"])
    ec2.import_key_pair(KeyName="k", PublicKeyMaterial=KEY)
    one, vpc = {"InstanceId": instance}, {"VpcId": ec2.describe_vpcs()["Vpcs"][0]["VpcId"]}
    volume = {"VolumeId": ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]}
    group = {"GroupId": ec2.create_security_group(GroupName="g", Description="")["GroupId"]}
    address = {
        "AllocationId": ec2.allocate_address(Address=f"192.0.2.1{project.removeprefix('team'):0>2}")["AllocationId"]
    }
    rule_actions = ("AuthorizeSecurityGroup", "RevokeSecurityGroup", "UpdateSecurityGroupRuleDescriptions")
    return {
        "RunInstances": SMALL,
        "DescribeInstanceAttribute": one | {"Attribute": "instanceType"},
        "ModifyInstanceAttribute": one | {"DisableApiTermination": {"Value": True}},
        **{f"{verb}Instances": {"InstanceIds": [instance]} for verb in ("Start", "Stop", "Reboot", "Terminate")},
        "GetConsoleOutput": one,
        "CreateImage": one | {"Name": "new"},
        "DeregisterImage": {"ImageId": "own"},
        "DescribeImageAttribute": {"ImageId": "own", "Attribute": "description"},
        "ModifyImageAttribute": {"ImageId": "own", "Description": {"Value": "new"}},
        "CreatePlacementGroup": {"GroupName": "new", "Strategy": "spread"},
        "DeletePlacementGroup": {"GroupName": "apart"},
        "CreateVolume": {"AvailabilityZone": "plasmaa", "Size": 1},
        "AttachVolume": one | volume | {"Device": "/dev/sdf"},
        "ModifyVolume": volume | {"Size": 2},
        **dict.fromkeys(("DetachVolume", "DeleteVolume", "CreateSnapshot"), volume),
        "DeleteSnapshot": {"SnapshotId": ec2.describe_snapshots()["Snapshots"][0]["SnapshotId"]},
        "CreateKeyPair": {"KeyName": "new"},
        "ImportKeyPair": {"KeyName": "new", "PublicKeyMaterial": KEY},
        "DeleteKeyPair": {"KeyName": "k"},
        **{f"{verb}Tags": {"Resources": [instance], "Tags": [{"Key": "Name"}]} for verb in ("Create", "Delete")},
        "DescribeVpcAttribute": vpc | {"Attribute": "enableDnsSupport"},
        "CreateSubnet": vpc | {"CidrBlock": "10.9.0.0/24"},
        "DeleteSubnet": {"SubnetId": lan},
        "CreateSecurityGroup": {"GroupName": "new", "Description": ""},
        "DeleteSecurityGroup": group,
        **{verb + way: group | {"IpPermissions": [SSH]} for verb in rule_actions for way in ("Ingress", "Egress")},
        "ModifySecurityGroupRules": group
        | {"SecurityGroupRules": [{"SecurityGroupRuleId": "sgr-1", "SecurityGroupRule": {"IpProtocol": "-1"}}]},
        "AllocateAddress": {"Address": "192.0.2.250"},
        "AssociateAddress": one | address,
        "DisassociateAddress": {"AssociationId": ec2.associate_address(**one | address)["AssociationId"]},
        "ReleaseAddress": address,
    }


def send(ec2, action, parameters):
    method = {name: method for method, name in ec2.meta.method_to_api_mapping.items()}[action]
    return getattr(ec2, method)(**parameters)


def outcome(ec2, action, parameters):
    try:
        send(ec2, action, parameters)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "done"


@pytest.mark.extended
def test_every_action_admits_exactly_the_roles_that_have_its_permissions(cloud, project):
    requests, stranger = requests_for_all_actions(cloud, project), cloud.add_project()
    assert all(is_read_only(name) or name in requests for name in ACTIONS)

    def stored():
        prefixes = (PREFIX, records.VMS, network.TOPOLOGY, "/plasmacloud/vmc/snapshots/")
        return [[*cloud.do(lambda client, prefix=prefix: client.get(prefix, prefix=True))] for prefix in prefixes]

    before, ranks = stored(), list(iam.Role)
    for (name, action), role in itertools.product(ACTIONS.items(), ranks):
        needs = action.needs + (("vm.put",) if name in ("CreateTags", "DeleteTags") else ())
        allowed = all(ranks.index(role) >= ranks.index(NEEDED[permission]) for permission in needs)
        parameters = requests.get(name, {}) | {"DryRun": allowed and not is_read_only(name)}
        expected = "UnauthorizedOperation" if not allowed else "done" if is_read_only(name) else "DryRunOperation"
        assert outcome(cloud.ec2(project, f"{role}.{project}"), name, parameters) == expected, (name, role)

    # Another project's administrator can neither enter this project, nor use its IDs from their own.
    for name in ACTIONS:
        parameters = requests.get(name, {})
        assert outcome(cloud.ec2(project, f"admin.{stranger}"), name, parameters) == "UnauthorizedOperation", name
        if any(key.endswith(("Id", "Ids", "Resources")) for key in parameters) and name != "RunInstances":
            assert outcome(cloud.ec2(stranger), name, parameters).endswith("NotFound"), name
    theirs = cloud.ec2(stranger)
    assert not instances(theirs) + theirs.describe_tags()["Tags"] + theirs.describe_addresses()["Addresses"]
    assert [image["ImageId"] for image in theirs.describe_images()["Images"]] == ["ticker"]
    with refused("UnauthorizedOperation", "vm.read-cloud-init"):
        secret = requests["DescribeInstanceAttribute"] | {"Attribute": "userData"}
        cloud.ec2(project, f"operator.{project}").describe_instance_attribute(**secret)
    assert stored() == before


def assert_needs(ec2, action, parameters, permission):
    """Use a dry run, so that a later check of the service layer cannot stand in for the action's own."""
    with denied(permission), pytest.raises(ClientError) as raised:
        send(ec2, action, parameters | {"DryRun": True})
    assert DENIAL in str(raised.value), permission


def test_every_action_is_refused_to_a_user_who_lacks_only_one_of_its_permissions(cloud, project, ec2):
    requests = requests_for_all_actions(cloud, project)
    for action in ACTIONS:
        # The action's own check also ends a dry run. Without it, the service layer would give the refusals below.
        assert outcome(ec2, action, requests.get(action, {}) | {"DryRun": True}) == "DryRunOperation", action
        needs = next(needs for pattern, needs in NEEDS.items() if re.fullmatch(pattern, action))
        for permission in (f"vm.read @{project}", *needs):
            assert_needs(ec2, action, requests.get(action, {}), permission)


def test_parameters_that_touch_another_object_need_the_permission_for_that_object(cloud, project, ec2):
    requests = requests_for_all_actions(cloud, project)
    web, lan, snapshot = (requests[it] for it in ("GetConsoleOutput", "DeleteSubnet", "DeleteSnapshot"))
    group = requests["DeleteSecurityGroup"]["GroupId"]
    (disk_of_web,) = (it["VolumeId"] for it in ec2.describe_volumes()["Volumes"] if it["Attachments"])
    move = {"InstanceId": run(ec2, "db"), "VolumeId": disk_of_web, "Device": "/dev/sdf"}
    tags = {"Tags": [{"Key": "a"}]}
    for action, parameters, permission in (
        ("RunInstances", SMALL | lan | {"SecurityGroupIds": [group]}, "network.change g@*"),
        ("ModifyInstanceAttribute", web | {"Groups": [group]}, "network.change g@*"),
        ("CreateVolume", requests["CreateVolume"] | snapshot, "vm.export web@*"),
        ("AttachVolume", move, "vm.export web@*"),
        ("AttachVolume", move, "vm.put web@*"),
        ("CreateTags", tags | {"Resources": [group]}, "network.change g@*"),
        ("CreateTags", tags | {"Resources": [snapshot["SnapshotId"]]}, "vm.snapshot web@*"),
        ("CreateTags", tags | {"Resources": ["own"]}, "image.put own@*"),
    ):
        assert_needs(ec2, action, parameters, permission)
    with denied("vm.read-cloud-init web@*"), refused("UnauthorizedOperation", DENIAL):
        ec2.describe_instance_attribute(**web, Attribute="userData")


def all_lists(ec2):
    actions = [action for action in ACTIONS if is_read_only(action) and not action.endswith("Attribute")]
    return {action: send(ec2, action, {}) | {"ResponseMetadata": None} for action in actions}


def test_a_user_of_two_projects_sees_only_the_resources_of_the_endpoint(cloud, project, ec2):
    other = cloud.add_project()
    binding = iam.Binding(project=other, subject=f"admin.{project}", role=iam.Role.ADMIN)
    cloud.change_iam({binding.key: binding})
    before = all_lists(ec2)
    requests_for_all_actions(cloud, other)
    assert len(instances(cloud.ec2(other, f"admin.{project}"))) == 1
    assert all_lists(ec2) == before


def test_lists_leave_out_a_single_object_that_the_user_may_not_read(cloud, project, ec2):
    requests = requests_for_all_actions(cloud, project)
    cloud.put(f"{PREFIX}{project}/ami-1", Record(name="failed-image", problem="the disk is full"))
    for action, resource_id, permission in (
        ("DescribeImages", "failed-image", "image.read failed-image@*"),
        ("DescribeInstances", requests["GetConsoleOutput"]["InstanceId"], "vm.read web@*"),
        ("DescribeImages", "own", "image.read own@*"),
        ("DescribeSubnets", requests["DeleteSubnet"]["SubnetId"], "network.read lan@*"),
    ):
        assert repr(resource_id) in str(send(ec2, action, {}))
        with denied(permission):
            assert repr(resource_id) not in str(send(ec2, action, {}))


def test_a_launch_is_authorized_for_the_name_that_it_finally_uses(cloud, project, ec2):
    group = ec2.create_security_group(GroupName="g", Description="")["GroupId"]
    parameters = {"SubnetId": subnet(ec2), "SecurityGroupIds": [group], "ClientToken": "repeated"}
    with mock.patch.object(launch._Launch, "join_and_start"):  # As if the server had crashed before this step.
        run(ec2, "web", **parameters)
    with denied("vm.start web@*"), refused("UnauthorizedOperation", DENIAL):
        run(ec2, "web", **parameters)

    name_conflict = mock.patch.object(launch._Launch, "propose_name", side_effect=[f"web@{project}", f"db@{project}"])
    with name_conflict, denied("vm.put db@*"), refused("UnauthorizedOperation", DENIAL):
        run(ec2)
    assert list(specs(cloud, project)) == ["web"]


def test_kept_volumes_cannot_escape_a_policy_under_the_name_of_their_holder(cloud, project, ec2):
    kept = {"DeviceName": "/dev/sdb", "Ebs": {"VolumeSize": 1, "DeleteOnTermination": False}}
    request = {"InstanceIds": [run(ec2, "safe", BlockDeviceMappings=[kept])]}
    assert_needs(ec2, "TerminateInstances", request, "vm.export safe@*")


@pytest.mark.parametrize("restricted", ["db", "db-volumes-.*"], ids=["old name", "new name"])
def test_a_holder_is_not_renamed_if_that_changes_the_permissions_of_the_caller(restricted):
    def decide(action, _project, name):
        return Decision(allowed=not (action == "vm.export" and re.fullmatch(restricted, name)), why=DENIAL)

    view = mock.Mock(holders={"i-1"}, stored={}, record=lambda _: Record(), disks_of=lambda _: {})
    call = mock.Mock(view=view, actor=Actor("ann", decide), qualify="{}@shop".format)
    holder = SimpleNamespace(id="i-1", spec=records.VmSpec(name="db@shop", uuid="u", image=""))
    with pytest.raises(Problem, match=DENIAL):
        termination._wish(call, holder)
