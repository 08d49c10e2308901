"""Nothing is inherited through a reused name, and a project stays within its limits."""

import contextlib
import re
import time

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError, ParamValidationError
from ec2_requests import run, subnet, tagged

from plasmacloud.backup.catalog.index import note_listing
from plasmacloud.backup.quota import admit_backup, requested_bytes
from plasmacloud.backup.records import BY_SCHEDULE, BY_USER, Backup
from plasmacloud.common.network_model.changes import change, end_trial
from plasmacloud.common.network_model.incarnations import Incarnations
from plasmacloud.common.network_model.references import references_to, unassigned
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import (
    FloatingAddress,
    LoadBalancer,
    Network,
    Port,
    Router,
    SecurityGroup,
    Topology,
)
from plasmacloud.iam import changes as iam_changes
from plasmacloud.iam import plans
from plasmacloud.iam.project_contents import release_project
from plasmacloud.identity.records import API_TOKENS, CHANGES, PROJECTS, ApiToken, Change, Project
from plasmacloud.vmc.ec2 import call as calls
from plasmacloud.vmc.ec2.actions import ACTIONS
from plasmacloud.vmc.ec2.records import derived_id
from plasmacloud.vmc.model import associations
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service import trash, vms
from plasmacloud.vmc.service.projects.limits import LimitsChange, change_limits, read_quota
from plasmacloud.vmc.service.snapshots.quota import check_snapshot_quota
from plasmacloud.vmc.service.vms.memberships import read_groups
from plasmacloud.vmc.storage.shared.images import allowance
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from support.cli import Cli
from support.wait import wait_until

LAN = {"lan": Network("10.0.0.0/24")}


def add(cloud, project, trial_s=0, **resources):
    added = Topology(**resources).qualified(project)
    return cloud.do(lambda client: change(client, lambda now: now.with_all(added), trial_s=trial_s))


def remove(cloud, kind, name):
    cloud.do(lambda client: change(client, lambda now: now.without(kind, name), trial_s=0))


def launch(cloud, name, **settings):
    return cloud.do(lambda client: vms.launch(client, "ticker", name, **settings))


def set_limits(cloud, project, **limits):
    return cloud.do(lambda client: change_limits(client, project, LimitsChange(**limits).applied_to)).limits


@pytest.mark.parametrize("confirm", [True, False])
def test_a_deleted_vm_keeps_its_declared_references_even_in_an_unconfirmed_change(cloud, confirm):
    project = cloud.add_project()
    web = f"web@{project}"
    add(
        cloud,
        project,
        network=LAN,
        router={"gw": Router(("lan",), f"192.0.2.{230 + confirm}/24")},
        group={"ssh": SecurityGroup(("web", "future"), ("tcp/22",))},
        floating={"web": FloatingAddress(f"192.0.2.{240 + confirm}", "web")},
        balancer={"front": LoadBalancer("10.0.0.100", 80, ("web",))},
    )
    launch(cloud, web, network="lan")
    follower = launch(cloud, f"app@{project}", after=["web"])
    assert add(cloud, project, trial_s=600, group={"ssh": SecurityGroup(("web", "future"))}).trial_s
    cloud.do(lambda client: vms.delete(client, web, force=True))
    wait_until(lambda: web not in cloud.do(vms.read_inventory).vms, "the VM is in the trash")
    assert web not in cloud.do(read_state).members
    cloud.do(lambda client: end_trial(client, keep=confirm, project=project))
    topology = cloud.do(read_state).topology
    assert topology.group[f"ssh@{project}"].members == (web, f"future@{project}")
    assert topology.balancer[f"front@{project}"].members == (web,)
    assert topology.floating[web].to == web
    assert cloud.do(vms.read_inventory).vms[follower.name].spec.after == (web,)


@pytest.mark.parametrize(("number", "origin"), list(enumerate(["command", "ec2", "ec2 of release 0.4.0"])))
def test_associations_made_through_the_ec2_api_end_with_their_instance(cloud, number, origin):
    project = cloud.add_project()
    web, ec2 = f"web@{project}", cloud.ec2(project)
    add(
        cloud,
        project,
        network=LAN,
        router={"gw": Router(("lan",), f"192.0.2.{220 + number}/24")},
        group={"declared": SecurityGroup(("web",), ("tcp/22",)), "joined": SecurityGroup((), ("tcp/22",))},
        floating={"www": FloatingAddress(f"192.0.2.{224 + number}", unassigned(f"www@{project}"))},
        balancer={"front": LoadBalancer("10.0.0.100", 80, ("web",))},
    )
    if origin == "command":
        launch(cloud, web, network="lan")
    else:
        subnet = ec2.describe_subnets(Filters=[{"Name": "cidr-block", "Values": ["10.0.0.0/24"]}])["Subnets"][0]
        named = [{"ResourceType": "instance", "Tags": [{"Key": "Name", "Value": "web"}]}]
        size = {"InstanceType": "c1m64mb", "MinCount": 1, "MaxCount": 1}
        ec2.run_instances(ImageId="ticker", SubnetId=subnet["SubnetId"], TagSpecifications=named, **size)
    instance = ec2.describe_instances()["Reservations"][0]["Instances"][0]["InstanceId"]
    groups = {it["GroupName"]: it["GroupId"] for it in ec2.describe_security_groups()["SecurityGroups"]}
    ec2.modify_instance_attribute(InstanceId=instance, Groups=[groups["declared"], groups["joined"]])
    ec2.associate_address(InstanceId=instance, AllocationId=ec2.describe_addresses()["Addresses"][0]["AllocationId"])
    assert len(references_to(cloud.do(read_state).topology, web)) == 4
    kept = {("group", f"declared@{project}"), ("balancer", f"front@{project}")}
    keys = associations.PREFIX + cloud.do(vms.read_inventory).vms[web].spec.uuid
    if origin.endswith("0.4.0"):
        cloud.do(lambda client: client.delete(keys, prefix=True))
        kept.remove(("group", f"declared@{project}"))

    closed = {"declared": SecurityGroup(("web",)), "joined": SecurityGroup(("web",))}
    assert add(cloud, project, trial_s=600, group=closed).trial_s
    cloud.do(lambda client: vms.delete(client, web, force=True))
    wait_until(lambda: web not in cloud.do(vms.read_inventory).vms, "the VM is in the trash")
    state = cloud.do(read_state)
    assert references_to(state.topology, web) == references_to(state.confirmed, web) == kept
    assert state.topology.floating[f"www@{project}"].to == unassigned(f"www@{project}")
    assert not cloud.do(lambda client: client.get(keys, prefix=True)).kvs
    cloud.do(lambda client: end_trial(client, keep=False, project=project))

    (found,) = (it for it in cloud.do(trash.read_trash) if it.entry.vm == web)
    cloud.do(lambda client: trash.restore(client, found))
    returned = {("group", f"{name}@{project}") for name in ("declared", "joined")} | {("floating", f"www@{project}")}
    assert references_to(cloud.do(read_state).confirmed, web) == kept | returned


def test_a_deleted_vms_name_stays_in_its_group_and_passes_to_another_vm_only_on_request(cloud, vm_store):
    project = cloud.add_project()
    add(cloud, project, network=LAN, group={"ssh": SecurityGroup(("web",), ("tcp/22",))})
    launch(cloud, f"web@{project}", network="lan", running=False)
    plasma, web = Cli(env={"PLASMA_ENDPOINTS": ",".join(vm_store.endpoints)}), f"web@{project}"
    result = plasma("vm", "delete", web)
    assert result.exit_code == 0, result.output
    assert f"stays in the security group ssh@{project}" in result.stderr

    create = ("vm", "create", "ticker", web, "--network", "lan", "--stopped")
    assert f"is still in the security group ssh@{project}" in plasma(*create).stderr
    launch(cloud, f"other@{project}", running=False)
    assert plasma("vm", "delete", f"other@{project}").exit_code == 0
    (other,) = (it for it in cloud.do(trash.read_trash) if it.entry.vm == f"other@{project}")
    with pytest.raises(vms.NameTaken, match="from a deleted VM"):
        cloud.do(lambda client: trash.restore(client, other, "web"))
    assert plasma(*create, "--inherit-references").exit_code == 0

    assert plasma("vm", "delete", web).exit_code == 0
    for members in ((), ("web",)):  # A name that is declared anew awaits a new VM.
        add(cloud, project, group={"ssh": SecurityGroup(members, ("tcp/22",))})
    assert plasma(*create).exit_code == 0


def test_every_explicit_value_of_within_is_given_to_the_guest(cloud, vm_store):
    name = launch(cloud, f"web@{cloud.add_project()}", running=False).name
    for flags, timeout_s in (((), 0), (("--within", "5m"), 300), (("--within", "1m"), 60)):
        Cli(env={"PLASMA_ENDPOINTS": ",".join(vm_store.endpoints)}).ok("vm", "stop", name, *flags)
        assert cloud.do(vms.read_inventory).vms[name].spec.shutdown_timeout_s == timeout_s


def test_a_stopped_vm_that_fits_no_host_is_created_with_a_warning(cloud):
    warnings = []
    launch(cloud, f"big@{cloud.add_project()}", memory_mib=1 << 30, running=False, warn=warnings.append)
    assert any("no host is large enough" in warning for warning in warnings)


def test_a_deleted_port_leaves_its_groups(cloud):
    project = cloud.add_project()
    add(cloud, project, network=LAN, port={"box": Port("lan", "h1")}, group={"ssh": SecurityGroup(("box",))})
    remove(cloud, "port", f"box@{project}")
    assert not cloud.do(read_state).topology.groups_of(f"box@{project}")


def test_an_allowance_ends_with_its_network_or_project(cloud):
    owner, guest = cloud.add_project(), cloud.add_project()
    add(cloud, owner, network=LAN)
    set_limits(cloud, guest, allow_networks=(f"lan@{owner}", f"implicit@{owner}"))
    remove(cloud, "network", f"lan@{owner}")
    assert cloud.do(lambda client: read_quota(client, guest)).limits.networks == (f"implicit@{owner}", "user")
    txn = cloud.do(lambda client: release_project(client, owner))
    cloud.do(lambda client: client.txn(txn))
    assert cloud.do(lambda client: read_quota(client, guest)).limits.networks == ("user",)


def test_a_clone_is_as_protected_as_its_original(cloud, monkeypatch):
    project, other = cloud.add_project(), cloud.add_project()
    add(cloud, project, network=LAN, group={"ssh": SecurityGroup(("db",), ("tcp/22", "any from lan"), ())})
    original = launch(cloud, f"db@{project}", network="lan")

    def groups_of_clone(name):
        groups = cloud.do(lambda client: read_groups(client, original))
        settings = {"image": "ticker", "volumes": (), "running": False, "cloud_init": None, "groups": groups}
        cloud.do(lambda client: vms.create_like(client, original, name, **settings))
        return cloud.do(read_state).topology.groups_of(name)

    assert list(groups_of_clone(f"copy@{project}")) == [f"ssh@{project}"]
    cloud.do(lambda client: vms.delete(client, f"copy@{project}"))
    assert cloud.do(read_state).topology.group[f"ssh@{project}"].members == (original.name,)
    with pytest.raises(vms.VmError, match="cannot enforce"):
        groups_of_clone(f"copy@{other}")
    add(cloud, other, network=LAN, group={"ssh": SecurityGroup(allow=("any",))})
    assert list(groups_of_clone(f"copy@{other}").values()) == [SecurityGroup((f"copy@{other}",), ("tcp/22",), ())]
    monkeypatch.setattr("plasmacloud.common.network_model.projects.MAX_PROJECT_BYTES", 10)
    with pytest.raises(vms.VmError, match="exceed the limit"):
        groups_of_clone(f"second@{other}")


def test_a_key_for_s3_cannot_manage_vms(cloud):
    project = cloud.add_project()
    cloud.add_key("for-buckets", user=f"admin.{project}", iam_since_s=1.0, services=("s3",))
    with pytest.raises(ClientError, match="valid for S3 only"):
        cloud.ec2(project, "for-buckets").describe_instances()


def test_the_first_disk_quota_extends_to_snapshots_and_buckets_in_old_and_new_projects(cloud):
    def quotas(project, **limits):
        changed = set_limits(cloud, project, **limits)
        return changed.snapshot_bytes, changed.bucket_bytes

    cloud.put(PROJECTS + "old", Project(name="old"))
    cloud.put(PROJECTS + "new", Project(name="new", created_s=1.0))
    assert quotas("new", vms=1) == (None, None)
    assert quotas("old", disk_bytes=5) == quotas("new", disk_bytes=5) == (5, 5)
    assert quotas("new", snapshot_bytes=None) == (None, 5)
    assert quotas("new", disk_bytes=9) == (None, 9)


def test_of_two_concurrent_snapshots_the_first_gets_the_rest_of_the_quota(cloud):
    spec = launch(cloud, f"db@{cloud.add_project(snapshot_bytes=3 << 20)}", disk_bytes=2 << 20)
    first, second = (
        Snapshot(id=digit * 16, name=digit, uuid=spec.uuid, disk=spec.disk, pool="default", taker="s1")
        for digit in "21"
    )
    for snapshot in (first, second):
        cloud.put(snapshot.key, snapshot)
    cloud.do(lambda client: check_snapshot_quota(client, spec, first.key))
    with pytest.raises(vms.QuotaExceeded, match="quota for snapshots"):
        cloud.do(lambda client: check_snapshot_quota(client, spec, second.key))


def test_oversized_requests_are_refused_with_their_limit(cloud, monkeypatch):
    project = cloud.add_project()
    disks = {f"d{number}": WantedDisk(size_bytes=1 << 20, attached=False) for number in range(65)}
    for settings, reason in (
        ({"spread": "x" * 256}, "at most 255"),
        ({"configuration": Configuration(disks=disks)}, "at most 64"),
        ({"configuration": Configuration(cdrom="x" * 256)}, "at most 255"),
        ({"memory_mib": 1 << 30}, "no host is large enough"),
    ):
        with pytest.raises(vms.VmError, match=reason):
            launch(cloud, f"big@{project}", **settings)
    monkeypatch.setattr(calls, "MAX_RECORD_BYTES", 10)
    with pytest.raises(ClientError, match="ResourceLimitExceeded"):
        cloud.ec2(project).create_volume(AvailabilityZone="plasmaa", Size=1)


def test_only_requested_backups_count_against_the_backup_quota(cloud, monkeypatch):
    project = cloud.add_project(backup_bytes=100)

    async def backups_of(_vm):
        common = {
            "name": "b",
            "taken_ns": time.time_ns(),
            "machine": "n1",
            "release": "",
            "sha256": "",
            "size_bytes": 60,
        }
        return [Backup(**common, series=series) for series in (BY_USER, BY_SCHEDULE)]

    async def request(client, name):
        async with admit_backup(client, f"{name}@{project}", backups_of):
            await note_listing(client, "nas", f"vms/{name}@{project}", await backups_of(name))

    async def check(client):
        async with admit_backup(client, f"first@{project}", backups_of):
            with pytest.raises(vms.Busy, match="another of its backups is running"):
                await request(client, "second")
        await request(client, "second")
        assert await requested_bytes(client, project) == 60
        with pytest.raises(vms.QuotaExceeded, match="quota for backups"):
            await request(client, "third")

    monkeypatch.setattr("plasmacloud.backup.quota._TURN_WAIT_S", 0)
    cloud.do(check)


def test_recreated_network_resources_inherit_no_id_tag_or_rule(cloud):
    project = cloud.add_project()
    ec2 = cloud.ec2(project)
    resources = {
        "network": LAN,
        "group": {"web": SecurityGroup(("web",))},
        "router": {"gw": Router(("lan",), "192.0.2.210/24")},
        "floating": {"web": FloatingAddress("192.0.2.211", "web")},
    }

    def ids():
        return {
            *(it["SubnetId"] for it in ec2.describe_subnets()["Subnets"] if not it["DefaultForAz"]),
            *(it["GroupId"] for it in ec2.describe_security_groups()["SecurityGroups"]),
            *(it["SecurityGroupRuleId"] for it in ec2.describe_security_group_rules()["SecurityGroupRules"]),
            *(it["AllocationId"] for it in ec2.describe_addresses()["Addresses"]),
        }

    add(cloud, project, **resources)
    ipv6 = {"IpProtocol": "-1", "Ipv6Ranges": [{"CidrIpv6": "::/0"}]}
    ec2.authorize_security_group_ingress(GroupName="web", IpPermissions=[ipv6])
    old_ids = ids()
    assert derived_id("subnet", f"lan@{project}") in old_ids, "the IDs of release 0.3.0 stay valid"
    ec2.create_tags(Resources=list(old_ids), Tags=[{"Key": "old", "Value": ""}])
    cloud.do(lambda client: change(client, lambda now: now.with_project(project, Topology())))
    add(cloud, project, **resources)
    new_ids = ids()
    assert (len(old_ids), len(new_ids), old_ids & new_ids) == (5, 4, set())
    assert not ec2.describe_tags(Filters=[{"Name": "key", "Values": ["old"]}])["Tags"]

    first = ec2.create_security_group(GroupName="db", Description="")["GroupId"]
    assert f"db@{project}" in cloud.do(read_state).topology.group
    ec2.delete_security_group(GroupId=first)
    assert ids() == new_ids
    assert not cloud.do(lambda client: client.get(prefix_of(project), prefix=True)).kvs
    assert ec2.create_security_group(GroupName="db", Description="")["GroupId"] != first


def test_a_rollback_keeps_the_identities_that_it_restores_and_retires_the_others():
    old, new = (Topology(group={name: SecurityGroup()}) for name in ("old", "new"))
    before = Incarnations("1").after_change(Topology(), old, on_trial=False)
    trial = before.after_change(old, new, on_trial=True)
    assert trial.identity("group", "old") == before.identity("group", "old")
    assert trial.after_change(old, new, on_trial=False).identity("group", "new") != trial.identity("group", "new")


def test_the_id_of_a_deleted_key_pair_does_not_select_its_successor(cloud):
    ec2 = cloud.ec2(cloud.add_project())
    first = ec2.create_key_pair(KeyName="ann", KeyType="ed25519")["KeyPairId"]
    ec2.delete_key_pair(KeyPairId=first)
    second = ec2.create_key_pair(KeyName="ann", KeyType="ed25519")["KeyPairId"]
    ec2.delete_key_pair(KeyPairId=first)
    ec2.create_tags(Resources=[second], Tags=(tags := [{"Key": "team", "Value": "web"}]))
    assert [it["Tags"] for it in ec2.describe_key_pairs(KeyPairIds=[second])["KeyPairs"]] == [tags]


@pytest.mark.parametrize("plan", [plans.delete_user, plans.revoke_api_token])
def test_more_tokens_than_fit_a_transaction_do_not_prevent_a_removal(cloud, monkeypatch, plan):
    user = f"viewer.{cloud.add_project()}"
    ids = [user, *(f"{user}{number}" for number in range(12))]
    for parent, token_id in zip(["", *ids], ids, strict=False):
        cloud.put(API_TOKENS + token_id, ApiToken(id=token_id, user=user, digest="", parent=parent))
    cloud.put(CHANGES, Change(id="", number=1, by="", what="", at_s=0))
    monkeypatch.setattr(iam_changes, "_MOST_RECORDS", 5)
    cloud.do(lambda client: iam_changes.change(client, "ann", "remove", lambda now: plan(now, user)))
    directory = cloud.do(iam_changes.read_now)
    assert (directory.api_tokens, user in directory.users) == ({}, plan is plans.revoke_api_token)


def test_a_project_at_its_image_limit_can_only_replace_images(cloud, monkeypatch):
    project = cloud.add_project(disk_bytes=1 << 30)
    monkeypatch.setattr(allowance, "MAX_IMAGES", 1)
    cloud.put(f"{IMAGES}default/old@{project}", CatalogEntry(version="v1", size_bytes=512))
    cloud.do(lambda client: allowance.read_allowance(client, f"{IMAGES}default/old@{project}")).check(512)
    with pytest.raises(ImageRefused, match="at most 1 images"):
        cloud.do(lambda client: allowance.read_allowance(client, f"{IMAGES}default/new@{project}")).check(512)


def test_a_deletion_leaves_the_start_dependencies_of_other_vms(cloud):
    database = launch(cloud, f"db@{cloud.add_project()}", running=False)
    followers = [launch(cloud, f"{name}@{database.project}", running=False, after=["db"]) for name in "abc"]
    cloud.do(lambda client: vms.delete(client, database.name, force=True))
    inventory = cloud.do(vms.read_inventory)
    assert [inventory.vms[it.name].spec.after for it in followers] == [(database.name,)] * 3


def test_no_action_that_describes_names_an_object_of_another_project(cloud, project, ec2):
    other = cloud.ec2(rival := cloud.add_project())
    group = other.create_security_group(GroupName="zebra", Description="zebra")["GroupId"]
    other.create_placement_group(GroupName="zebra", Strategy="spread")
    other.create_key_pair(KeyName="zebra", KeyType="ed25519")
    other.create_volume(AvailabilityZone="plasmaa", Size=1, TagSpecifications=tagged("volume", Name="zebra"))
    run(other, "zebra", SubnetId=subnet(other, name="zebra"), SecurityGroupIds=[group])
    run(ec2, "own")

    def naming(client):
        answers = {}
        for action in (name for name in ACTIONS if name.startswith("Describe")):
            with contextlib.suppress(ParamValidationError):  # It describes one object, by its ID.
                answers[action] = str(getattr(client, xform_name(action))())
        return {action for action, text in answers.items() if re.search(rf"zebra|\b{rival}\b", text)}

    assert naming(other) >= {"DescribeInstances", "DescribeSubnets", "DescribeVolumes", "DescribeKeyPairs"}
    assert naming(ec2) == set()
