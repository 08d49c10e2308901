"""The EC2 API as boto3 sees it. Snapshots and images need real storage, and are in `test_ec2_cluster`."""

import asyncio
import base64
import concurrent.futures
import json
from unittest import mock

import msgspec
import pytest
from botocore.exceptions import ClientError
from cryptography.hazmat.primitives import serialization
from ec2_requests import (
    KEY,
    SMALL,
    SSH,
    add_router,
    add_snapshot,
    instances,
    reach,
    refused,
    run,
    specs,
    subnet,
    tagged,
)

from plasmacloud.backup.services import vm_restore
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.client import Client, Txn
from plasmacloud.common.audit.entries import ENTRIES
from plasmacloud.common.network_model import records as network
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.references import references_to
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.common.s3_protocol.access_keys import STORE_LINK
from plasmacloud.identity import records as iam
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.vmc.ec2 import call as calls
from plasmacloud.vmc.ec2 import images, jobs, termination, termination_protection
from plasmacloud.vmc.ec2.authentication import read_key
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.ec2_keys import PREFIX, prefix_of
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.settings import Configuration
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.task_history import TaskFilter, read_history
from support.wait import DEADLINE_S, wait_until, wait_until_async

pytestmark = [pytest.mark.slow]


def test_an_instance_is_a_vm_of_the_project_from_launch_to_termination(cloud, project, ec2, monkeypatch):
    ec2.import_key_pair(KeyName="Ann's key", PublicKeyMaterial=KEY)
    web = run(ec2, "Web 1", KeyName="Ann's key", UserData="#cloud-config\n# é", Placement={"GroupName": "front"})
    reach(ec2, "running", web)
    spec = specs(cloud, project)["web-1"]
    seed = cloud.do(lambda client: stored_seed(client, spec))
    assert (spec.cpus, spec.memory_mib, spec.network, seed.ssh_keys) == (1, 64, "user", (KEY,))
    (shown,) = instances(ec2)
    assert (shown["KeyName"], shown["SubnetId"], shown["Placement"]["GroupName"]) == (
        "Ann's key",
        "subnet-user",
        "front",
    )
    user_data = ec2.describe_instance_attribute(InstanceId=web, Attribute="userData")["UserData"]["Value"]
    assert base64.b64decode(user_data).decode() == seed.user_data == "#cloud-config\n# é"
    assert ec2.describe_instance_status()["InstanceStatuses"][0]["InstanceStatus"]["Status"] == "ok"

    with refused("IncorrectInstanceState"):
        ec2.modify_instance_attribute(InstanceId=web, InstanceType={"Value": "c2m1"})
    ec2.reboot_instances(InstanceIds=[web])
    assert specs(cloud, project)["web-1"].restarts == 1
    ec2.stop_instances(InstanceIds=[web])
    reach(ec2, "stopped", web)
    ec2.modify_instance_attribute(InstanceId=web, InstanceType={"Value": "c2m1"})
    ec2.modify_instance_attribute(InstanceId=web, UserData={"Value": b"new"})
    assert ec2.start_instances(InstanceIds=[web])["StartingInstances"][0]["CurrentState"]["Name"] == "pending"
    reach(ec2, "running", web)
    spec = specs(cloud, project)["web-1"]
    seed = cloud.do(lambda client: stored_seed(client, spec))
    assert (spec.cpus, spec.memory_mib, seed.user_data, seed.ssh_keys) == (2, 1024, "new", (KEY,))

    ec2.modify_instance_attribute(InstanceId=web, DisableApiTermination={"Value": True})
    with refused("OperationNotPermitted", "protected"):
        ec2.terminate_instances(InstanceIds=[web])
    ec2.modify_instance_attribute(InstanceId=web, Attribute="disableApiTermination", Value="false")
    ec2.terminate_instances(InstanceIds=[web])
    reach(ec2, "terminated", web)
    assert not specs(cloud, project)
    assert ec2.terminate_instances(InstanceIds=[web])["TerminatingInstances"][0]["CurrentState"]["Name"] == "terminated"

    monkeypatch.setattr(calls, "TERMINATED_S", -1)
    monkeypatch.setattr(calls, "TOKEN_S", -1)
    volume = ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]
    left = cloud.do(lambda client: client.get(f"{PREFIX}{project}/", prefix=True))
    assert [kv.key.decode().split("/")[-1].partition("-")[0] for kv in left] == ["key", "token", "vol"], volume


def test_a_client_token_is_stored_with_the_vm_and_creates_it_once(cloud, project, ec2):
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        (web,) = set(pool.map(lambda _: run(ec2, "web", ClientToken="once"), range(4)))
    assert list(specs(cloud, project)) == ["web"]
    (task,) = wait_until(lambda: cloud.do(lambda client: read_history(client, TaskFilter(subject=f"web@{project}"), 9)))
    assert (task.kind, task.via, bool(task.user)) == ("create", "ec2", True)
    stored = [*cloud.do(lambda client: client.get(f"{PREFIX}{project}/", prefix=True))]
    stored += cloud.do(lambda client: client.get(f"{records.VMS}web@{project}"))
    assert (len(stored), len({kv.create_revision for kv in stored})) == (4, 1)
    with refused("IdempotentParameterMismatch"):
        run(ec2, "other", ClientToken="once")
    assert run(ec2, "web") != web
    volumes = [ec2.create_volume(AvailabilityZone="plasmaa", Size=1, ClientToken="v")["VolumeId"] for _ in range(2)]
    assert volumes[0] == volumes[1]


def test_quotas_apply_and_a_launch_below_its_minimum_leaves_nothing(cloud, project, ec2):
    cloud.set_limits(project, vms=2)
    with refused("ResourceLimitExceeded", "quota"):
        ec2.run_instances(**SMALL | {"MinCount": 3, "MaxCount": 3})
    wait_until(lambda: not specs(cloud, project), "the VMs are gone")
    request = SMALL | {"MaxCount": 3, "ClientToken": "up-to-three"}
    launched = ec2.run_instances(**request)
    cloud.set_limits(project, vms=3)
    ids = [it["InstanceId"] for it in ec2.run_instances(**request)["Instances"]]
    assert ids == [it["InstanceId"] for it in launched["Instances"]]
    (reservation,) = ec2.describe_instances(InstanceIds=ids)["Reservations"]
    assert (reservation["ReservationId"], len(reservation["Instances"])) == (launched["ReservationId"], 2)


def test_tags_filters_and_pages_also_cover_vms_that_were_launched_in_other_ways(cloud, project, ec2):
    tags = Configuration(tags=("hidden",))
    cloud.do(lambda client: vms.launch(client, "ticker", f"db@{project}", configuration=tags))
    ec2.create_tags(Resources=[it["InstanceId"] for it in instances(ec2)], Tags=[{"Key": "tier", "Value": "db"}])
    web = run(ec2, "web")
    ec2.create_tags(Resources=[web], Tags=[{"Key": "tier", "Value": "<web> [1] & é"}, {"Key": "empty", "Value": ""}])

    def names(**filters):
        found = instances(ec2, Filters=[{"Name": name, "Values": values} for name, values in filters.items()])
        return sorted(tag["Value"] for it in found for tag in it["Tags"] if tag["Key"] == "Name")

    assert names(**{"tag:tier": ["d?"]}) == ["db"]
    assert names(**{"tag:tier": ["<web> [1]*"]}) == names(**{"tag-key": ["empty"]}) == ["web"]
    assert names(**{"tag:tier": ["db", "<*"], "image-id": ["ticker"]}) == ["db", "web"]
    assert names(**{"tag:tier": ["\\*"]}) == []
    pages = ec2.get_paginator("describe_tags").paginate(PaginationConfig={"PageSize": 2})
    assert [len(page["Tags"]) for page in pages] == [2, 2, 1]
    with refused("InvalidPaginationToken"):
        ec2.describe_instances(NextToken="wrong")
    ec2.delete_tags(Resources=[web], Tags=[{"Key": "tier", "Value": "other"}, {"Key": "empty"}])
    assert [tag["Key"] for tag in instances(ec2, InstanceIds=[web])[0]["Tags"]] == ["Name", "tier"]
    with refused("TagLimitExceeded"):
        ec2.create_tags(Resources=[web], Tags=[{"Key": str(number), "Value": ""} for number in range(49)])


def set_site_role(cloud, spec, role):
    record = records.encode_record(msgspec.structs.replace(spec, site=SiteLink(role=role)))
    cloud.do(lambda client: client.put(records.VMS + spec.name, record))


def test_a_volume_outlives_its_instance_and_is_never_deleted_by_surprise(cloud, project, ec2):
    db, other = run(ec2, "db"), run(ec2, "other")
    for each in (db, other):
        ec2.stop_instances(InstanceIds=[each])
        reach(ec2, "stopped", each)
    volume = ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]
    ec2.attach_volume(VolumeId=volume, InstanceId=db, Device="/dev/sdf")
    ec2.modify_volume(VolumeId=volume, Size=2)
    (stored,) = specs(cloud, project)["db"].volumes
    assert (stored.name, stored.size_bytes) == (volume.replace("-", ""), 2 << 30)
    (shown,) = ec2.describe_volumes(Filters=[{"Name": "attachment.device", "Values": ["/dev/sdf"]}])["Volumes"]
    assert (shown["VolumeId"], shown["State"], shown["Size"]) == (volume, "in-use", 2)
    with refused("InvalidParameterValue", "shrink"):
        ec2.modify_volume(VolumeId=volume, Size=1)
    with refused("VolumeInUse"):
        ec2.delete_volume(VolumeId=volume)
    set_site_role(cloud, specs(cloud, project)["db"], Role.FENCED)
    with refused("OperationNotPermitted", "fenced"):
        ec2.terminate_instances(InstanceIds=[db])
    set_site_role(cloud, specs(cloud, project)["db"], Role.PRIMARY)
    ec2.terminate_instances(InstanceIds=[db])
    reach(ec2, "terminated", db)
    assert ec2.describe_volumes(VolumeIds=[volume])["Volumes"][0]["State"] == "available"
    (holder,) = (spec for name, spec in specs(cloud, project).items() if name.startswith("db-volumes-"))
    assert holder.site is None
    assert (holder.deleted, holder.running, holder.network, holder.volumes) == (False, False, "none", (stored,))
    ec2.delete_volume(VolumeId=volume)
    wait_until(lambda: list(specs(cloud, project)) == ["other"], "the holder is gone")

    db, volume = run(ec2, "db"), ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]
    ec2.attach_volume(VolumeId=volume, InstanceId=db, Device="/dev/sdg")
    mapping = {"DeviceName": "/dev/sdg", "Ebs": {"DeleteOnTermination": True}}
    ec2.modify_instance_attribute(InstanceId=db, BlockDeviceMappings=[mapping])
    ec2.terminate_instances(InstanceIds=[db])
    wait_until(lambda: "db" not in specs(cloud, project), "the VM is gone with its volume")

    add_snapshot(cloud, specs(cloud, project)["other"])
    (snapshot,) = (it["SnapshotId"] for it in ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"])
    with refused("OperationNotPermitted", snapshot):
        ec2.terminate_instances(InstanceIds=[other])
    copy = ec2.create_volume(AvailabilityZone="plasmaa", SnapshotId=snapshot)["VolumeId"]
    with refused("InvalidSnapshot.InUse", copy):
        ec2.delete_snapshot(SnapshotId=snapshot)
    ec2.delete_volume(VolumeId=copy)
    ec2.delete_snapshot(SnapshotId=snapshot)
    ec2.terminate_instances(InstanceIds=[other])


def test_subnets_groups_and_addresses_are_the_projects_topology(cloud, project, ec2):
    def topology():
        return cloud.do(read_state).topology.of_project(project)

    lan = subnet(ec2)
    add_router(cloud, project)
    back = subnet(ec2, "10.0.1.0/24", "back")
    assert topology().router[f"gw@{project}"].networks == (f"lan@{project}", f"back@{project}")
    group = ec2.create_security_group(GroupName="web", Description="Web servers")["GroupId"]
    other = ec2.create_security_group(GroupName="Other Servers", Description="")["GroupId"]
    with refused("InvalidGroup.Duplicate"):
        ec2.create_security_group(GroupName="Other Servers", Description="")
    peers = {
        "IpProtocol": "udp",
        "FromPort": 0,
        "ToPort": 65535,
        "UserIdGroupPairs": [{"GroupId": other, "Description": "d"}],
    }
    ec2.authorize_security_group_ingress(GroupId=group, IpPermissions=[SSH, peers])
    with refused("InvalidPermission.Duplicate"):
        ec2.authorize_security_group_ingress(GroupId=group, IpPermissions=[SSH])
    everything = {"IpProtocol": "-1", "IpRanges": [{"CidrIp": "0.0.0.0/0"}]}
    ec2.revoke_security_group_egress(GroupId=group, IpPermissions=[everything])
    (shown,) = ec2.describe_security_groups(GroupNames=["web"])["SecurityGroups"]
    assert SSH.items() <= shown["IpPermissions"][0].items()
    assert shown["IpPermissions"][1]["UserIdGroupPairs"] == [{"GroupId": other, "UserId": project, "Description": "d"}]
    assert (shown["IpPermissions"][1]["FromPort"], shown["IpPermissionsEgress"]) == (0, [])

    with refused("InvalidParameterCombination", "OVN"):
        run(ec2, SecurityGroupIds=[group])
    web = run(ec2, "web", NetworkInterfaces=[{"DeviceIndex": 0, "SubnetId": lan, "Groups": [group]}])
    reach(ec2, "running", web)
    (stored,) = topology().groups_of(f"web@{project}").values()
    assert (stored.members, stored.allow[0], stored.allow_out) == ((f"web@{project}",), "tcp/22 from 10.0.0.0/8", ())
    joined = cloud.do(lambda client: client.get(network.TOPOLOGY)).first.mod_revision
    before = cloud.do(lambda client: client.get(f"{records.VMS}web@{project}", revision=joined)).first
    assert not records.decode_record(before.value, records.VmSpec).running, "it starts only within its groups"

    address = ec2.allocate_address(Address="192.0.2.200")["AllocationId"]
    association = ec2.associate_address(AllocationId=address, InstanceId=web)["AssociationId"]
    (shown,) = instances(ec2)
    assert (shown["PrivateIpAddress"], shown["PublicIpAddress"], shown["SubnetId"]) == ("10.0.0.2", "192.0.2.200", lan)
    with refused("InvalidIPAddress.InUse"):
        ec2.release_address(AllocationId=address)
    ec2.disassociate_address(AssociationId=association)
    assert "InstanceId" not in ec2.describe_addresses(PublicIps=["192.0.2.200"])["Addresses"][0]
    ec2.associate_address(AllocationId=address, InstanceId=web)
    for used in (group, other):
        with refused("DependencyViolation"):
            ec2.delete_security_group(GroupId=used)
    with refused("DependencyViolation"):
        ec2.delete_subnet(SubnetId=lan)
    ec2.modify_instance_attribute(InstanceId=web, Groups=[other])
    assert [it["GroupName"] for it in instances(ec2)[0]["SecurityGroups"]] == ["Other Servers"]

    ec2.terminate_instances(InstanceIds=[web])
    reach(ec2, "terminated", web)
    assert f"web@{project}" not in [it.to for it in topology().floating.values()]
    assert not topology().groups_of(f"web@{project}")
    ec2.release_address(AllocationId=address)
    for each in (group, other):
        ec2.delete_security_group(GroupId=each)
    for each in (back, lan):
        ec2.delete_subnet(SubnetId=each)
    assert msgspec.to_builtins(topology()).keys() == {"router"}


@pytest.mark.parametrize("kind", ["rsa", "ed25519"])
def test_a_created_key_pair_matches_its_private_key_which_is_not_stored(cloud, project, ec2, kind):
    material = ec2.create_key_pair(KeyName="k", KeyType=kind)["KeyMaterial"].encode()
    load = serialization.load_pem_private_key if kind == "rsa" else serialization.load_ssh_private_key
    (shown,) = ec2.describe_key_pairs(KeyNames=["k"], IncludePublicKey=True)["KeyPairs"]
    assert serialization.load_ssh_public_key(shown["PublicKey"].encode()) == load(material, None).public_key()
    assert b"PRIVATE" not in cloud.do(lambda client: client.get(f"{PREFIX}{project}/", prefix=True)).first.value
    with refused("InvalidKeyPair.Duplicate"):
        ec2.import_key_pair(KeyName="k", PublicKeyMaterial=KEY)
    with refused("InvalidKey.Format"):
        ec2.import_key_pair(KeyName="private", PublicKeyMaterial=material)
    ec2.delete_key_pair(KeyName="k")
    with refused("InvalidKeyPair.NotFound"):
        run(ec2, KeyName="k")


def test_unsupported_parameters_are_refused_by_name(cloud, project, ec2):
    with refused("InvalidAction", "CreateVpc"):
        ec2.create_vpc(CidrBlock="10.0.0.0/16")
    with refused("InvalidParameterValue", "'platform'"):
        ec2.describe_instances(Filters=[{"Name": "platform", "Values": ["windows"]}])
    with refused("AddressLimitExceeded", "router"):
        ec2.allocate_address()

    def root(**ebs):
        return {"BlockDeviceMappings": [{"DeviceName": "/dev/vda", "Ebs": ebs}]}

    for more, code, text in (
        ({"IamInstanceProfile": {"Name": "x"}}, "InvalidParameterValue", "IamInstanceProfile"),
        (root(Iops=3000), "UnknownParameter", "BlockDeviceMapping.1.Ebs.Iops"),
        (root(Encrypted=True), "InvalidParameterValue", "BlockDeviceMapping.1.Ebs.Encrypted"),
        (root(DeleteOnTermination=False), "InvalidParameterValue", "DeleteOnTermination"),
        ({"InstanceType": "p5.48xlarge"}, "InvalidInstanceType", "c2m4"),
        ({"InstanceType": "c1m1024mb"}, "InvalidInstanceType", "as c1m1"),
        ({"ImageId": "ami-123"}, "InvalidAMIID.NotFound", "ami-123"),
        ({"UserData": b"\x1f\x8b\x08"}, "InvalidParameterValue", "UserData"),
        ({"Placement": {"AvailabilityZone": "moon"}}, "InvalidParameterValue", "plasmaa"),
        ({"TagSpecifications": tagged("network-interface", a="b")}, "InvalidParameterValue", "network-interface"),
    ):
        with refused(code, text):
            run(ec2, **more)
    assert not specs(cloud, project)


def test_the_usual_parameters_of_modules_are_honoured_and_read_back(cloud, project, ec2):
    lan = subnet(ec2)
    add_router(cloud, project)
    cloud.put(LIMITS + project, ProjectLimits(uplink_addresses=("public:192.0.2.220/31",)))
    assert [it["SubnetId"] for it in ec2.describe_subnets()["Subnets"]] == [lan]
    settings = {"InstanceType": "t3.micro", "PrivateIpAddress": "10.0.0.50"}
    root = {"DeviceName": "/dev/vda", "Ebs": {"VolumeType": "gp3"}}
    run(ec2, **settings, MetadataOptions={"HttpTokens": "required"}, BlockDeviceMappings=[root])
    with refused("InvalidIPAddress.InUse"):
        run(ec2, **settings)
    (shown,) = instances(ec2)
    assert settings.items() <= shown.items()
    assert (shown["SubnetId"], shown["MetadataOptions"]["HttpTokens"]) == (lan, "required")
    assert [it["VolumeType"] for it in ec2.describe_volumes()["Volumes"]] == ["gp3"]
    assert [ec2.allocate_address()["PublicIp"] for _ in range(2)] == ["192.0.2.220", "192.0.2.221"]
    with refused("AddressLimitExceeded"):
        ec2.allocate_address()

    group = ec2.create_security_group(GroupName="web", Description="")["GroupId"]
    rule = {"GroupId": group, "IpPermissions": [{"IpProtocol": "-1", "Ipv6Ranges": [{"CidrIpv6": "::/0"}]}]}
    ec2.authorize_security_group_ingress(**rule)
    (shown,) = ec2.describe_security_groups(GroupIds=[group])["SecurityGroups"][0]["IpPermissions"]
    assert (shown["Ipv6Ranges"], shown["IpRanges"]) == ([{"CidrIpv6": "::/0"}], [])
    assert cloud.do(read_state).topology.group[f"web@{project}"].allow == ()
    ec2.revoke_security_group_ingress(**rule)
    with refused("InvalidPermission.NotFound"):
        ec2.revoke_security_group_ingress(**rule)

    cloud.put(f"{IMAGES}default/ticker", CatalogEntry(version="v1", created_s=2e9))
    assert ec2.describe_images(ImageIds=["ticker"])["Images"][0]["CreationDate"].startswith("2033-")


def test_only_the_image_parameters_of_ssm_exist(cloud, project):
    ssm = cloud.ec2(project, service="ssm")
    assert ssm.get_parameter(Name="/aws/service/ami-linux/debian")["Parameter"]["Value"] == "debian"
    with refused("ParameterNotFound"):
        ssm.get_parameter(Name="/app/password")


def test_only_current_keys_of_iam_users_are_accepted(cloud, project):
    user = f"viewer.{project}"
    cloud.add_key("s3-only", user=user, services=("ec2",))
    cloud.add_key("of-an-earlier-user", user=user, iam_since_s=0.5, services=("ec2",))
    cloud.add_key("restricted", user=user, iam_since_s=1.0, policies={"p": "{}"}, services=("ec2",))
    clients = [cloud.ec2(project, key) for key in ("unknown", "s3-only", "of-an-earlier-user", "restricted")]
    for ec2 in (*clients, cloud.ec2(project, user, "wrong secret"), cloud.ec2(project, user, token="session")):
        with refused("AuthFailure"):
            ec2.describe_instances()
    cloud.ec2(project, user).describe_instances()
    cloud.change_iam({iam.USERS + user: iam.User(name=user, epoch="e", created_s=1.0, disabled=True)})
    with refused("AuthFailure", "disabled"):
        cloud.ec2(project, user).describe_instances()


def test_keys_are_read_from_a_separate_metadata_store(cloud, project):
    asked = []

    def connect(endpoints):
        asked.append(endpoints)
        return Client(cloud.plane.endpoints, timeout=DEADLINE_S)

    cloud.put(STORE_LINK, {"endpoints": ["metadata.test:2379"], "safe": True})
    try:
        assert cloud.do(lambda client: read_key(client, connect, f"admin.{project}")).user == f"admin.{project}"
    finally:
        cloud.do(lambda client: client.delete(STORE_LINK))
    assert asked == [["metadata.test:2379"]]


@pytest.mark.parametrize(
    ("failure", "reason"), [(vms.VmError("the pool is full"), "pool is full"), (asyncio.CancelledError(), "stopped")]
)
def test_a_slow_job_is_pending_and_then_reports_its_failure(cloud, project, ec2, monkeypatch, failure, reason):
    instance = run(ec2)
    monkeypatch.setattr(jobs, "_ANSWER_S", 60.0)
    with refused("OperationNotPermitted", "online"):
        ec2.create_image(InstanceId=instance, Name="new", NoReboot=True)
    assert not ec2.describe_images(Owners=["self"])["Images"]
    go_on = []

    async def save_image(*_):
        await wait_until_async(lambda: go_on, "the test releases the job")
        raise failure

    def image():
        return ec2.describe_images(ImageIds=["new"])["Images"][0]

    monkeypatch.setattr(images, "save_image", save_image)
    monkeypatch.setattr(jobs, "_ANSWER_S", 0.0)
    ec2.create_image(InstanceId=instance, Name="new", NoReboot=True)
    assert image()["State"] == "pending"
    go_on.append(True)
    wait_until(lambda: image()["State"] == "failed", "it has failed")
    assert reason in image()["StateReason"]["Message"]
    ec2.deregister_image(ImageId="new")
    assert not ec2.describe_images(Owners=["self"])["Images"]


def test_policies_apply_to_single_vms_and_changes_and_denials_are_audited(cloud, project, ec2):
    """This precedes the test of all roles, which exhausts the audit log's budget for denials."""
    web = run(ec2, "vault")
    text = 'forbid (principal, action == Action::"vm.stop", resource) when { resource.name == "vault" };'
    cloud.change_iam({iam.POLICIES + "vault": iam.Policy(name="vault", text=text)})
    for action in (ec2.stop_instances, ec2.terminate_instances):
        with refused("UnauthorizedOperation", "a policy forbids it"):
            action(InstanceIds=[web])
    ec2.describe_instances()

    def audited():
        log = b"\n".join(kv.value for kv in cloud.do(lambda client: client.get(ENTRIES, prefix=True)))
        entries = (msgspec.json.decode(line) for line in log.splitlines() if line)
        return [(it["what"], it["outcome"]) for it in entries if it["who"] == f"admin.{project}"]

    wait_until(lambda: len(audited()) >= 3, "the denials are audited")
    outcomes = {"RunInstances": "done", "StopInstances": "refused", "TerminateInstances": "refused"}
    assert sorted(audited()) == [(f"ec2:{name} {project}/vault", result) for name, result in outcomes.items()]


def test_an_edited_rule_keeps_its_id_and_its_former_content_can_be_added_again(cloud):
    ec2 = cloud.ec2(cloud.add_project())
    group = {"GroupId": ec2.create_security_group(GroupName="web", Description="")["GroupId"]}
    ssh = {"IpProtocol": "tcp", "FromPort": 22, "ToPort": 22}

    def add(cidr):
        added = ec2.authorize_security_group_ingress(**group, IpPermissions=[ssh | {"IpRanges": [{"CidrIp": cidr}]}])
        return added["SecurityGroupRules"][0]["SecurityGroupRuleId"]

    def edit(cidrs):
        edits = [{"SecurityGroupRuleId": name, "SecurityGroupRule": ssh | {"CidrIpv4": cidrs[name]}} for name in cidrs]
        ec2.modify_security_group_rules(**group, SecurityGroupRules=edits)

    def listed():
        rules = ec2.describe_security_group_rules()["SecurityGroupRules"]
        return {rule["SecurityGroupRuleId"]: rule["CidrIpv4"] for rule in rules if not rule["IsEgress"]}

    first = add("0.0.0.0/0")
    edit({first: "10.0.0.0/8"})
    second = add("0.0.0.0/0")
    assert listed() == {first: "10.0.0.0/8", second: "0.0.0.0/0"}
    with pytest.raises(ec2.exceptions.ClientError, match="Duplicate"):
        edit({second: "10.0.0.0/8"})
    edit(swapped := {first: "0.0.0.0/0", second: "10.0.0.0/8"})
    assert listed() == swapped
    ec2.revoke_security_group_ingress(**group, SecurityGroupRuleIds=[first])
    assert listed() == {second: "10.0.0.0/8"}


def test_an_ipv6_rule_takes_effect_once_the_project_has_ipv6_but_an_earlier_one_does_not(cloud, project, ec2):
    def rule(port):
        ports = {"IpProtocol": "tcp", "FromPort": port, "ToPort": port}
        return {"GroupId": group, "IpPermissions": [ports | {"Ipv6Ranges": [{"CidrIpv6": "::/0", "Description": "d"}]}]}

    def with_ipv6(topology):
        ((name, network),) = topology.of_project(project).network.items()
        return topology.with_one("network", name, msgspec.structs.replace(network, subnet6="fd00:1::/64"))

    def stored():
        return cloud.do(read_state).topology.group[f"web@{project}"].allow

    subnet(ec2)
    add_router(cloud, project)
    group = ec2.create_security_group(GroupName="web", Description="")["GroupId"]
    ec2.authorize_security_group_ingress(**rule(22))
    cloud.do(lambda client: change(client, with_ipv6))
    ec2.authorize_security_group_ingress(**rule(443))
    ec2.update_security_group_rule_descriptions_ingress(**rule(443))
    assert stored() == ("tcp/443 from ::/0",)
    shown = ec2.describe_security_groups(GroupIds=[group])["SecurityGroups"][0]["IpPermissions"]
    assert sorted(it["FromPort"] for it in shown for _ in it["Ipv6Ranges"]) == [22, 443]
    ec2.revoke_security_group_ingress(**rule(443))
    assert stored() == ()


def test_an_ipv6_rule_of_the_topology_survives_other_edits_and_can_be_revoked(cloud, project, ec2):
    def stored():
        return cloud.do(read_state).topology.group[name].allow

    name, declared = f"web@{project}", SecurityGroup(allow=("tcp/443 from ::/0",))
    cloud.do(lambda client: change(client, lambda now: now.with_one("group", name, declared)))
    (rule,) = [it for it in ec2.describe_security_group_rules()["SecurityGroupRules"] if not it["IsEgress"]]
    group, rule_id = rule["GroupId"], rule["SecurityGroupRuleId"]
    vrrp = {"IpProtocol": "112", "IpRanges": [{"CidrIp": "10.0.0.0/8"}]}
    (added,) = ec2.authorize_security_group_ingress(GroupId=group, IpPermissions=[vrrp])["SecurityGroupRules"]
    assert (added["IpProtocol"], stored()) == ("112", ("tcp/443 from ::/0", "vrrp from 10.0.0.0/8"))
    edit = {"SecurityGroupRuleId": rule_id, "SecurityGroupRule": {"IpProtocol": "-1", "CidrIpv6": "::/0"}}
    with refused("InvalidParameterValue"):
        ec2.modify_security_group_rules(GroupId=group, SecurityGroupRules=[edit])
    ec2.revoke_security_group_ingress(GroupId=group, SecurityGroupRuleIds=[rule_id])
    assert stored() == ("vrrp from 10.0.0.0/8",)


@pytest.mark.parametrize("upgraded", [True, False])
def test_termination_protection_becomes_the_vm_setting_after_an_upgrade(cloud, project, ec2, upgraded):
    instance = run(ec2, DisableApiTermination=upgraded)
    if not upgraded:  # Release 0.4.0 stored the protection in the instance's record.
        stored = cloud.do(lambda client: client.get(prefix_of(project) + instance)).first
        cloud.do(lambda client: client.put(stored.key, json.dumps(json.loads(stored.value) | {"protected": True})))
    assert [spec.deletion_protection for spec in specs(cloud, project).values()] == [upgraded]
    attribute = ec2.describe_instance_attribute(InstanceId=instance, Attribute="disableApiTermination")
    assert attribute["DisableApiTermination"] == {"Value": True}
    with refused("OperationNotPermitted", "protected"):
        ec2.terminate_instances(InstanceIds=[instance])
    cloud.do(termination_protection.adopt_earlier_protection)
    assert [spec.deletion_protection for spec in specs(cloud, project).values()] == [True]
    ec2.modify_instance_attribute(InstanceId=instance, DisableApiTermination={"Value": False})
    ec2.terminate_instances(InstanceIds=[instance])


def test_a_detached_volume_is_protected_with_its_vm_unless_ec2_has_set_the_protection(cloud, project, ec2):
    db, volume = run(ec2, "db"), ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]
    ec2.stop_instances(InstanceIds=[db])
    reach(ec2, "stopped", db)
    ec2.attach_volume(VolumeId=volume, InstanceId=db, Device="/dev/sdf")
    ec2.detach_volume(VolumeId=volume)
    cloud.do(lambda client: vms.change(client, f"db@{project}", configuration=Configuration(deletion_protection=True)))
    with pytest.raises(ClientError, match="has deletion protection"):
        ec2.delete_volume(VolumeId=volume)
    ec2.modify_instance_attribute(InstanceId=db, DisableApiTermination={"Value": True})
    ec2.delete_volume(VolumeId=volume)
    ec2.modify_instance_attribute(InstanceId=db, DisableApiTermination={"Value": False})


def test_deleting_the_last_volume_during_a_termination_leaves_no_vm(cloud, project, ec2, monkeypatch):
    db, volume = run(ec2, "db"), ec2.create_volume(AvailabilityZone="plasmaa", Size=1)["VolumeId"]
    ec2.stop_instances(InstanceIds=[db])
    reach(ec2, "stopped", db)
    ec2.attach_volume(VolumeId=volume, InstanceId=db, Device="/dev/sdf")
    ec2.detach_volume(VolumeId=volume)
    complete = termination.complete

    async def complete_after_the_deletion(*arguments):
        monkeypatch.undo()
        await asyncio.to_thread(ec2.delete_volume, VolumeId=volume)
        await complete(*arguments)

    monkeypatch.setattr(termination, "complete", complete_after_the_deletion)
    ec2.terminate_instances(InstanceIds=[db])
    wait_until(lambda: not specs(cloud, project), "no VM is left")


def test_a_restored_instance_has_its_ids_and_its_free_elastic_ip_even_with_a_new_uuid(cloud, project, ec2, monkeypatch):
    lan, name, remarks = subnet(ec2), f"web@{project}", []
    add_router(cloud, project)
    group = ec2.create_security_group(GroupName="web", Description="")["GroupId"]
    web = run(ec2, "web", SubnetId=lan, SecurityGroupIds=[group])
    address = ec2.allocate_address(Address="192.0.2.201")["AllocationId"]
    ec2.associate_address(AllocationId=address, InstanceId=web)
    saved = cloud.do(VmSource(name, None)._settings)
    saved = msgspec.json.decode(msgspec.json.encode(saved), type=type(saved))
    monkeypatch.setattr(vm_restore, "list_orphans", mock.AsyncMock(return_value=[mock.Mock(disk=saved.spec.disk)]))

    def terminate():
        ec2.terminate_instances(InstanceIds=[web])
        reach(ec2, "terminated", web)
        assert not references_to(cloud.do(read_state).topology, name)

    async def restore(client):
        job = vm_restore.VmRestore(client, None, remarks.append)
        return await job._create(saved, await job._new_spec(saved, name, start=False), Txn())

    def shown():
        (it,) = instances(ec2, InstanceIds=[web])
        return it["BlockDeviceMappings"][0]["Ebs"]["VolumeId"], it["SecurityGroups"], it.get("PublicIpAddress")

    before = shown()
    terminate()
    assert cloud.do(restore).uuid != saved.spec.uuid
    assert shown() == before

    terminate()
    ec2.associate_address(AllocationId=address, InstanceId=run(ec2, "other", SubnetId=lan))
    cloud.do(restore)
    assert shown() == (*before[:2], None)
    assert "it is in use" in remarks[-1]

    adopted = msgspec.structs.replace(saved.spec, name=f"adopted@{project}", running=False, segment="")
    cloud.put(records.VMS + adopted.name, adopted)
    assert len(instances(ec2)) == 3
    assert shown()[0] == before[0]
    assert len(ec2.describe_volumes()["Volumes"]) == 3
