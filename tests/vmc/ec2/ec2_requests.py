"""Requests and records that the tests of the EC2 API share."""

import contextlib
import re
import secrets

import pytest
from botocore.exceptions import ClientError

from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.topology import Router
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service import vms
from support.wait import wait_until

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ann"
SMALL = {"ImageId": "ticker", "InstanceType": "c1m64mb", "MinCount": 1, "MaxCount": 1}
SSH = {"IpProtocol": "tcp", "FromPort": 22, "ToPort": 22, "IpRanges": [{"CidrIp": "10.0.0.0/8"}]}


@contextlib.contextmanager
def refused(code, text=""):
    with pytest.raises(ClientError, match=re.escape(text) or None) as raised:
        yield
    assert raised.value.response["Error"]["Code"] == code


def tagged(kind, **tags):
    return [{"ResourceType": kind, "Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}]


def run(ec2, name="", **more):
    more |= {"TagSpecifications": tagged("instance", Name=name)} if name else {}
    return ec2.run_instances(**SMALL | more)["Instances"][0]["InstanceId"]


def instances(ec2, **more):
    return [it for each in ec2.describe_instances(**more)["Reservations"] for it in each["Instances"]]


def reach(ec2, state, instance):
    wait_until(lambda: instances(ec2, InstanceIds=[instance])[0]["State"]["Name"] == state, state)


def specs(cloud, project):
    found = cloud.do(vms.read_inventory).vms.values()
    return {vm.name.partition("@")[0]: vm.spec for vm in found if vm.name.endswith(f"@{project}") and vm.spec}


def subnet(ec2, cidr="10.0.0.0/24", name="lan"):
    (vpc,) = ec2.describe_vpcs()["Vpcs"]
    made = ec2.create_subnet(VpcId=vpc["VpcId"], CidrBlock=cidr, TagSpecifications=tagged("subnet", Name=name))
    return made["Subnet"]["SubnetId"]


def add_router(cloud, project):
    router = Router((f"lan@{project}",), f"192.0.2.{project.removeprefix('team')}/24")
    cloud.do(lambda client: change(client, lambda it: it.with_one("router", f"gw@{project}", router)))


def add_snapshot(cloud, spec):
    """Record a snapshot, as a storage server would."""
    snapshot = Snapshot(
        id=secrets.token_hex(8), name="old", uuid=spec.uuid, disk=spec.disk, pool="default", taker="s1",
        sizes={"": 1 << 20}, holders=("s1",),
    )  # fmt: skip
    cloud.put(snapshot.key, snapshot)
