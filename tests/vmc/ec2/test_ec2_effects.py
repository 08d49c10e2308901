"""Actions have the effect that they have in EC2, and tags and subnets reach the settings of a VM."""

import concurrent.futures
import json

import msgspec
import pytest
from ec2_requests import SMALL, add_router, add_snapshot, instances, reach, refused, run, specs, subnet, tagged

from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.references import references_to
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import LoadBalancer
from plasmacloud.vmc.controller.termination import TERMINATIONS
from plasmacloud.vmc.ec2 import termination
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.service import vms
from support.wait import wait_until

pytestmark = [pytest.mark.slow]

KEPT = {"BlockDeviceMappings": [{"DeviceName": "/dev/sdb", "Ebs": {"VolumeSize": 1, "DeleteOnTermination": False}}]}


def run_tagged(ec2, tags, **more):
    return run(ec2, TagSpecifications=tagged("instance", **{"Name": "db"} | tags), **more)


def tags_of(ec2, instance):
    return {tag["Key"]: tag["Value"] for tag in instances(ec2, InstanceIds=[instance])[0]["Tags"]}


def set_tags(ec2, instance, tags):
    ec2.create_tags(Resources=[instance], Tags=tagged("instance", **tags)[0]["Tags"])


def edit_record(cloud, project, instance, edit):
    stored = cloud.do(lambda client: client.get(prefix_of(project) + instance)).first
    cloud.put(stored.key, edit(json.loads(stored.value)))


def begin_termination(cloud, project, ec2, instance, **more):
    """Terminate the instance db, whose guest then shuts down until `finish_shutdowns`."""
    reach(ec2, "running", instance)
    cloud.plane.plane.obstinate.add(f"db@{project}")
    ec2.terminate_instances(InstanceIds=[instance], **more)


def finish_shutdowns(cloud):
    """Wait for the controller, without any request that could do its work."""
    cloud.plane.do(lambda plane: plane.finish_shutdowns())
    wait_until(lambda: not cloud.do(lambda client: client.get(TERMINATIONS, prefix=True)).kvs, "no wish is left")


def test_edited_user_data_is_not_run(cloud, project, ec2):
    db, bare = run(ec2, "db", UserData="mkfs"), run(ec2, "bare")
    for instance in (db, bare):
        reach(ec2, "running", instance)
        ec2.stop_instances(InstanceIds=[instance], Force=True)
        reach(ec2, "stopped", instance)
    before = specs(cloud, project)["db"]
    assert before.power_off_late
    assert not before.force, "Force still lets the guest shut down"
    ec2.modify_instance_attribute(InstanceId=db, UserData={"Value": b"mkfs # a comment"})
    after = specs(cloud, project)["db"]
    assert (after.instance_id, after.cloud_init == before.cloud_init) == (before.instance_id, False)
    with refused("OperationNotPermitted", "first boot"):
        ec2.modify_instance_attribute(InstanceId=bare, UserData={"Value": b"mkfs"})
    with refused("InvalidParameterValue", "first boot"):
        set_tags(ec2, bare, {"plasma:dns": "192.0.2.53"})
    set_tags(ec2, db, {"plasma:dns": "192.0.2.53"})
    assert specs(cloud, project)["db"].instance_id == before.instance_id


def test_a_guest_shuts_down_within_its_groups_and_its_replacement_gets_its_name(cloud, project, ec2, monkeypatch):
    name, lan = f"db@{project}", {"SubnetId": subnet(ec2), "PrivateIpAddress": "10.0.0.9"}
    add_router(cloud, project)
    balancer = LoadBalancer("10.0.0.100", 80, ("db",))
    cloud.do(lambda client: change(client, lambda it: it.with_one("balancer", f"all@{project}", balancer)))
    group = ec2.create_security_group(GroupName="own", Description="")["GroupId"]
    db = run_tagged(ec2, {"backup": "daily"}, SecurityGroupIds=[group], **lan, **KEPT)
    run_tagged(ec2, {"Name": "app", "plasma:after": "db"})
    begin_termination(cloud, project, ec2, db, Force=True)
    old = specs(cloud, project)["db"]
    assert (old.running, old.force, old.deleted) == (False, False, False)
    assert [it["State"]["Name"] for it in instances(ec2, InstanceIds=[db])] == ["shutting-down"]
    assert len(references_to(cloud.do(read_state).topology, name)) == 2
    with refused("IncorrectInstanceState", "terminated"):
        ec2.start_instances(InstanceIds=[db])
    with monkeypatch.context() as patch, refused("Unavailable", "still being terminated"):
        patch.setattr(termination, "_NAME_S", 0.0)
        run(ec2, "db")

    finish_shutdowns(cloud)
    with refused("MissingParameter", lan["SubnetId"]):
        run(ec2, "db")
    run(ec2, "db", **lan)
    now = specs(cloud, project)
    (holder,) = (spec for spec in now.values() if spec.uuid == old.uuid)
    assert (holder.disk, holder.volumes, holder.tags) == (old.disk, old.volumes, ())
    assert (now["db"].uuid != old.uuid, now["app"].after) == (True, (name,))
    assert references_to(cloud.do(read_state).topology, name) == {
        ("balancer", f"all@{project}"),
        ("group", f"default@{project}"),
    }
    assert tags_of(ec2, db) == {"Name": "db", "backup": "daily"}


def test_a_replacement_does_not_leave_the_subnet_of_a_predecessor_whose_vm_had_another_name(cloud, project, ec2):
    lan = subnet(ec2)
    db = run(ec2, "db-511edd25", SubnetId=lan)
    set_tags(ec2, db, {"Name": "db"})
    ec2.terminate_instances(InstanceIds=[db])
    reach(ec2, "terminated", db)
    with refused("MissingParameter", lan):
        run(ec2, "db")


def test_a_launch_waits_for_the_name_of_an_instance_that_is_being_terminated(cloud, project, ec2):
    begin_termination(cloud, project, ec2, run(ec2, "db"))
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        replacement = pool.submit(run, ec2, "db")
        finish_shutdowns(cloud)
        reach(ec2, "running", replacement.result())
    assert list(specs(cloud, project)) == ["db"]


@pytest.mark.parametrize("event", ["start", "protection", "restore", "snapshot"])
def test_an_event_during_the_shutdown_saves_the_data(cloud, project, ec2, event):
    db, name = run(ec2, "db"), f"db@{project}"
    begin_termination(cloud, project, ec2, db)
    spec = specs(cloud, project)["db"]
    if event == "start":
        cloud.do(lambda client: vms.start(client, name))
    elif event == "protection":
        cloud.do(lambda client: vms.change(client, name, deletion_protection=True))
    elif event == "restore":
        cloud.put(records.VMS + name, msgspec.structs.replace(spec, created_ns=1))
    else:
        add_snapshot(cloud, spec)
    finish_shutdowns(cloud)
    assert [(it.uuid, it.deleted) for it in specs(cloud, project).values()] == [(spec.uuid, False)]
    reach(ec2, {"start": "running", "snapshot": "terminated"}.get(event, "stopped"), db)


def test_a_holder_of_an_earlier_release_gives_up_its_name(cloud, project, ec2):
    db = run(ec2, "db", **KEPT)
    ec2.stop_instances(InstanceIds=[db])
    reach(ec2, "stopped", db)
    old = specs(cloud, project)["db"]
    cloud.put(records.VMS + old.name, msgspec.structs.replace(old, devices=type(old.devices)()))
    edit_record(cloud, project, db, lambda record: record | {"final_starts": old.starts, "ended_s": 1.0})
    run(ec2, "db")
    assert {name[:10]: it.volumes for name, it in specs(cloud, project).items()} == {
        "db": (),
        "db-volumes": old.volumes,
    }


def test_allowed_bridges_and_vlans_are_subnets(cloud, project, ec2):
    cloud.set_limits(project, networks=("bridge:vmbr0", "bridge:vmbr0/20"))
    listed = {it["SubnetId"]: it["Tags"][0]["Value"] for it in ec2.describe_subnets()["Subnets"] if it["Tags"]}
    assert listed == {"subnet-bridge-vmbr0": "bridge:vmbr0", "subnet-vlan20-vmbr0": "bridge:vmbr0/20"}
    db = run_tagged(ec2, {"plasma:ip": "192.0.2.5/24"}, SubnetId="subnet-vlan20-vmbr0")
    spec = specs(cloud, project)["db"]
    assert (spec.segment, spec.devices.vlan) == ("bridge:vmbr0", 20)
    ec2.modify_instance_attribute(InstanceId=db, SourceDestCheck={"Value": False})
    expected = {"SubnetId": "subnet-vlan20-vmbr0", "PrivateIpAddress": "192.0.2.5", "SourceDestCheck": False}
    assert expected.items() <= instances(ec2)[0].items()
    with refused("OperationNotPermitted", "--allow-network bridge:vmbr0/21"):
        run(ec2, SubnetId="subnet-vlan21-vmbr0")
    with refused("InvalidParameterCombination", "plasma:vlan"):
        run_tagged(ec2, {"plasma:vlan": "20"}, SubnetId="subnet-bridge-vmbr0")
    with refused("InvalidParameterValue", "only at launch"):
        set_tags(ec2, db, {"plasma:network": "bridge:vmbr0"})


def test_tags_are_the_tags_and_settings_of_the_vm_whose_other_tags_are_out_of_reach(cloud, project, ec2):
    cloud.set_limits(project, max_priority=10)
    tags = {"Name": "db", "backup": "daily", "prod": "", "Owner": "Ann Lee", "plasma:priority": "010"}
    tags |= {"plasma:stop-timeout": "300s", "plasma:hosts": "h2, h1", "plasma:nics": "{nic1: {network: user}}"}
    db = run_tagged(ec2, tags)
    spec = specs(cloud, project)["db"]
    assert (spec.tags, spec.priority, spec.stop_timeout_s) == (("backup=daily", "prod"), 10, 300)
    assert ({*spec.hosts}, [nic.network for nic in spec.devices.nics]) == ({"h1", "h2"}, ["user"])
    assert tags_of(ec2, db) == tags

    cloud.do(lambda client: vms.change(client, spec.name, priority=3, add_tags=("a=b", "job"), remove_tags=("prod",)))
    del tags["prod"]
    assert tags_of(ec2, db) == tags | {"plasma:priority": "3"}
    set_tags(ec2, db, {"backup": "weekly", "a": "no longer valid", "plasma:replicas": "3"})
    ec2.delete_tags(Resources=[db], Tags=[{"Key": "plasma:hosts"}, {"Key": "plasma:priority"}])
    spec = specs(cloud, project)["db"]
    assert (spec.tags, spec.replicas, spec.hosts, spec.priority) == (("backup=weekly", "job"), 3, (), 0)
    assert tags_of(ec2, db)["a"] == "no longer valid"
    ec2.delete_tags(Resources=[db], Tags=[{"Key": "job"}])
    ec2.delete_tags(Resources=[db])
    assert specs(cloud, project)["db"].tags == ("job",)


def test_a_mistake_in_a_setting_is_refused_with_its_reason(cloud, project, ec2):
    db = run(ec2, "db")
    for key, value, code, reason in (
        ("priorty", "1", "InvalidParameterValue", "did you mean plasma:priority"),
        ("priority", "high", "InvalidParameterValue", "plasma:priority: must be a whole number"),
        ("priority", "5", "OperationNotPermitted", "--max-priority 5"),
        ("stop-timeout", "soon", "InvalidParameterValue", "soon"),
        ("nics", "{nic1: ", "InvalidParameterValue", "plasma:nics"),
        ("cloud-init", "user-data.yaml", "InvalidParameterValue", "use UserData"),
        ("ssh-keys", "key.pub", "InvalidParameterValue", "use KeyName"),
    ):
        with refused(code, reason):
            run_tagged(ec2, {f"plasma:{key}": value})
        with refused(code, reason):
            set_tags(ec2, db, {f"plasma:{key}": value, "other": "tag"})
    assert ([it.tags for it in specs(cloud, project).values()], tags_of(ec2, db)) == ([()], {"Name": "db"})


def test_an_instance_of_an_earlier_release_shares_only_the_tags_that_are_written_again(cloud, project, ec2):
    db, tags = run(ec2, "db"), {"Name": "db", "backup": "daily", "env": "test"}
    edit_record(cloud, project, db, lambda record: {"vm": record["vm"], "tags": tags})
    cloud.do(lambda client: vms.change(client, f"db@{project}", tags=("site=b",)))
    assert tags_of(ec2, db) == tags
    set_tags(ec2, db, {"env": "prod"})
    assert (specs(cloud, project)["db"].tags, tags_of(ec2, db)) == (("env=prod", "site=b"), tags | {"env": "prod"})
    ec2.delete_tags(Resources=[db])
    assert specs(cloud, project)["db"].tags == ("site=b",)


def test_an_instance_that_fits_no_host_is_refused_with_a_code_that_clients_do_not_retry(cloud, project, ec2):
    with refused("Unsupported", "the largest has 4 CPUs"):
        run(ec2, InstanceType="c64m1")
    db = run(ec2)
    ec2.stop_instances(InstanceIds=[db])
    reach(ec2, "stopped", db)
    with refused("Unsupported", "no host is large enough"):
        ec2.modify_instance_attribute(InstanceId=db, InstanceType={"Value": "c64m1"})


def test_a_placement_group_spreads_its_instances_and_outlives_them(cloud, project, ec2):
    with refused("InvalidParameterValue", "Strategy"):
        ec2.create_placement_group(GroupName="db", Strategy="cluster")
    ec2.create_placement_group(GroupName="db", Strategy="spread")
    with refused("InvalidPlacementGroup.Duplicate"):
        ec2.create_placement_group(GroupName="db", Strategy="spread")
    db = ec2.run_instances(**SMALL, Placement={"GroupName": "db"})["Instances"][0]["InstanceId"]
    assert [it.spread for it in specs(cloud, project).values()] == ["db"]
    with refused("InvalidPlacementGroup.InUse", db):
        ec2.delete_placement_group(GroupName="db")
    ec2.terminate_instances(InstanceIds=[db])
    reach(ec2, "terminated", db)
    ec2.delete_placement_group(GroupName="db")
    with refused("InvalidPlacementGroup.Unknown"):
        ec2.describe_placement_groups(GroupNames=["db"])


@pytest.mark.parametrize(
    ("rule", "stored"),
    [
        ({"IpProtocol": "icmp", "FromPort": 8, "ToPort": -1}, "icmp/8"),
        ({"IpProtocol": "icmp", "FromPort": 0, "ToPort": 0}, "icmp/0/0"),
        ({"IpProtocol": "50"}, "esp"),
    ],
)
def test_a_rule_in_the_short_form_is_stored_and_read_back(cloud, project, ec2, rule, stored):
    ec2.create_security_group(GroupName="web", Description="")
    ec2.authorize_security_group_ingress(GroupName="web", CidrIp="10.0.0.0/8", **rule)
    assert cloud.do(read_state).topology.group[f"web@{project}"].allow == (f"{stored} from 10.0.0.0/8",)
    assert rule.items() <= ec2.describe_security_groups()["SecurityGroups"][0]["IpPermissions"][0].items()
    ec2.revoke_security_group_ingress(GroupName="web", CidrIp="10.0.0.0/8", **rule)
    assert not ec2.describe_security_groups()["SecurityGroups"][0]["IpPermissions"]


def test_sts_names_the_project_as_the_account_of_a_valid_key(cloud, project):
    assert cloud.ec2(project, service="sts").get_caller_identity()["Account"] == project
    with refused("AuthFailure", "does not match"):
        cloud.ec2(project, secret="wrong", service="sts").get_caller_identity()


def test_an_instance_without_a_group_joins_the_default_group_which_admits_only_its_members(cloud, project, ec2):
    lan, default = {"SubnetId": subnet(ec2)}, f"default@{project}"
    for name in ("a", "b"):
        (shown,) = instances(ec2, InstanceIds=[run(ec2, name, **lan)])
        assert [group["GroupName"] for group in shown["SecurityGroups"]] == ["default"]
    group = cloud.do(read_state).topology.group[default]
    assert (group.members, group.allow) == ((f"a@{project}", f"b@{project}"), (f"any from {default}",))
    assert all(spec.running for spec in specs(cloud, project).values())
    with refused("CannotDelete"):
        ec2.delete_security_group(GroupName="default")
    with refused("InvalidParameterValue", "reserved"):
        ec2.create_security_group(GroupName="default", Description="")


def test_only_the_project_default_can_make_an_image_public(cloud, project, ec2):
    public = {"LaunchPermission": {"Add": [{"Group": "all"}]}}
    with refused("UnauthorizedOperation"):
        ec2.modify_image_attribute(ImageId="ticker", **public)
    with refused("InvalidParameterCombination"):
        ec2.modify_image_attribute(ImageId="ticker", Description={"Value": "x"}, **public)


def test_editing_a_tag_keeps_the_tags_whose_keys_begin_with_its_key(cloud, ec2, project):
    expected = {"a": "1", "ab": "2", "a-b": "3"}
    instance = run_tagged(ec2, expected)
    for key, value in (("a", "4"), ("a", None), ("a", "5"), ("ab", None)):
        if value is None:
            ec2.delete_tags(Resources=[instance], Tags=[{"Key": key}])
            del expected[key]
        else:
            set_tags(ec2, instance, {key: value})
            expected[key] = value
        assert sorted(specs(cloud, project)["db"].tags) == sorted(map("=".join, expected.items()))
