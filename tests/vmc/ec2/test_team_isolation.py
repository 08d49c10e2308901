"""Nothing is inherited through a reused name, and a project stays within its limits."""

import pytest
from botocore.exceptions import ClientError

from plasmacloud.common.authorization.records import PROJECTS, Project
from plasmacloud.common.network_model.changes import change, end_trial
from plasmacloud.common.network_model.references import unassigned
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
from plasmacloud.iam.project_contents import release_project
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.project_quotas import ProjectQuotas
from plasmacloud.operations.backup.quota import admit_backup
from plasmacloud.operations.backup.records import BY_SCHEDULE, BY_USER, Backup
from plasmacloud.vmc.ec2 import call as calls
from plasmacloud.vmc.model.configuration import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.projects.limits import LimitsChange, change_limits, read_quota
from plasmacloud.vmc.service.snapshots.quota import check_snapshot_quota
from plasmacloud.vmc.service.vms.memberships import read_groups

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
def test_a_deleted_vm_leaves_no_reference_even_in_an_unconfirmed_change(cloud, confirm):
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
    assert web not in cloud.do(read_state).members
    cloud.do(lambda client: end_trial(client, keep=confirm, project=project))
    topology = cloud.do(read_state).topology
    assert topology.group[f"ssh@{project}"].members == (f"future@{project}",)
    assert topology.balancer[f"front@{project}"].members == ()
    assert topology.floating[web].to == unassigned(web)
    assert cloud.do(vms.read_inventory).vms[follower.name].spec.after == ()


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


def test_a_clone_is_as_protected_as_its_original(cloud):
    project, other = cloud.add_project(), cloud.add_project()
    add(cloud, project, network=LAN, group={"ssh": SecurityGroup(("db",), ("tcp/22", "any from lan"), ())})
    original = launch(cloud, f"db@{project}", network="lan")

    def groups_of_clone(name):
        groups = cloud.do(lambda client: read_groups(client, original))
        settings = {"image": "ticker", "volumes": (), "running": False, "cloud_init": None, "groups": groups}
        cloud.do(lambda client: vms.create_like(client, original, name, **settings))
        return cloud.do(read_state).topology.groups_of(name)

    assert list(groups_of_clone(f"copy@{project}")) == [f"ssh@{project}"]
    with pytest.raises(vms.VmError, match="cannot enforce"):
        groups_of_clone(f"copy@{other}")
    add(cloud, other, network=LAN, group={"ssh": SecurityGroup(allow=("any",))})
    assert list(groups_of_clone(f"copy@{other}").values()) == [SecurityGroup((f"copy@{other}",), ("tcp/22",), ())]


def test_a_key_for_s3_cannot_manage_vms(cloud):
    project = cloud.add_project()
    cloud.add_key("for-buckets", user=f"admin.{project}", iam_since_s=1.0, services=("s3",))
    with pytest.raises(ClientError, match="valid for S3 only"):
        cloud.ec2(project, "for-buckets").describe_instances()


def test_the_disk_quota_extends_to_snapshots_and_buckets_only_in_new_projects(cloud):
    def quotas(project, **limits):
        changed = set_limits(cloud, project, **limits)
        return changed.snapshot_bytes, changed.bucket_bytes

    cloud.put(PROJECTS + "old", Project(name="old"))
    cloud.put(PROJECTS + "new", Project(name="new", created_s=1.0))
    assert quotas("old", disk_bytes=5) == quotas("new", vms=1) == (None, None)
    assert quotas("new", disk_bytes=5) == (5, 5)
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


def test_the_buckets_of_a_project_share_one_quota(cloud):
    project = cloud.add_project(bucket_bytes=100)

    async def check(client):
        catalog = Catalog(client, "n1")
        for name, owner in (("logs", project), ("assets", project), ("foreign", "default")):
            await catalog.create_bucket(objects.Bucket(name=name, owner="ann", created_ms=1, project=owner))
            await client.put(objects.usage_key(name, "n1"), objects.pack(objects.BucketUsage(40)))
        quotas = ProjectQuotas(client, catalog)
        with pytest.raises(S3Error, match="already hold 80"):
            await quotas.charge(project, 21)
        await quotas.charge(project, 20)

    cloud.do(check)


def test_oversized_requests_are_refused_with_their_limit(cloud, monkeypatch):
    project = cloud.add_project()
    disks = {f"d{number}": WantedDisk(size_bytes=1 << 20, attached=False) for number in range(65)}
    for settings, reason in (
        ({"spread": "x" * 256}, "at most 255"),
        ({"configuration": Configuration(disks=disks)}, "at most 64"),
        ({"memory_mib": 1 << 30}, "no host is large enough"),
    ):
        with pytest.raises(vms.VmError, match=reason):
            launch(cloud, f"big@{project}", **settings)
    monkeypatch.setattr(calls, "MAX_RECORD_BYTES", 10)
    with pytest.raises(ClientError, match="ResourceLimitExceeded"):
        cloud.ec2(project).create_volume(AvailabilityZone="plasmaa", Size=1)


def test_only_requested_backups_count_against_the_backup_quota(cloud):
    project = cloud.add_project(backup_bytes=100)

    async def backups_of(_vm):
        common = {"name": "b", "taken_ns": 1, "machine": "n1", "release": "", "sha256": "", "size_bytes": 60}
        return [Backup(**common, series=series) for series in (BY_USER, BY_SCHEDULE)]

    cloud.do(lambda client: admit_backup(client, f"first@{project}", backups_of))
    cloud.do(lambda client: admit_backup(client, f"second@{project}", backups_of))
    with pytest.raises(vms.QuotaExceeded, match="quota for backups"):
        cloud.do(lambda client: admit_backup(client, f"third@{project}", backups_of))


def test_a_recreated_security_group_has_a_new_id(cloud):
    ec2 = cloud.ec2(cloud.add_project())
    first = ec2.create_security_group(GroupName="web", Description="")["GroupId"]
    ec2.delete_security_group(GroupName="web")
    assert ec2.create_security_group(GroupName="web", Description="")["GroupId"] != first
