"""A request that cannot have EC2's effect is refused as a whole, and changes nothing."""

import asyncio

import pytest
from ec2_requests import KEY, add_router, reach, refused, run, specs, subnet

from plasmacloud.vmc.ec2 import call

pytestmark = [pytest.mark.slow]


def test_a_reboot_ignores_a_terminated_instance_and_is_refused_for_a_stopped_one(cloud, project, ec2):
    web, stopped, ended = (run(ec2, name) for name in ("web", "stopped", "ended"))
    ec2.stop_instances(InstanceIds=[stopped])
    ec2.terminate_instances(InstanceIds=[ended])
    for state, instance in (("running", web), ("stopped", stopped), ("terminated", ended)):
        reach(ec2, state, instance)
    with refused("IncorrectInstanceState", stopped):
        ec2.reboot_instances(InstanceIds=[web, stopped])
    assert specs(cloud, project)["web"].restarts == 0
    ec2.reboot_instances(InstanceIds=[ended])
    ec2.reboot_instances(InstanceIds=[ended, web])
    assert specs(cloud, project)["web"].restarts == 1


def test_a_refused_change_marks_no_volume_for_deletion(ec2):
    kept = {"DeviceName": "/dev/sdb", "Ebs": {"VolumeSize": 1, "DeleteOnTermination": False}}
    db = run(ec2, BlockDeviceMappings=[kept])
    reach(ec2, "running", db)
    changes = [{"DeviceName": name, "Ebs": {"DeleteOnTermination": True}} for name in ("/dev/sdb", "/dev/sdc")]

    def kept_volumes():
        return ec2.describe_volumes(Filters=[{"Name": "attachment.delete-on-termination", "Values": ["false"]}])

    with refused("InvalidParameterValue", "/dev/sdc"):
        ec2.modify_instance_attribute(InstanceId=db, BlockDeviceMappings=changes)
    assert len(kept_volumes()["Volumes"]) == 1
    ec2.modify_instance_attribute(InstanceId=db, BlockDeviceMappings=changes[:1])
    assert not kept_volumes()["Volumes"]


def test_no_parameter_is_ignored_in_favour_of_another(ec2):
    nic = {"DeviceIndex": 0, "SubnetId": subnet(ec2), "PrivateIpAddress": "10.0.0.5"}
    with refused("InvalidParameterCombination", "PrivateIpAddress"):
        run(ec2, NetworkInterfaces=[nic], PrivateIpAddress="10.0.0.6")

    ann, _ = (ec2.import_key_pair(KeyName=name, PublicKeyMaterial=KEY)["KeyPairId"] for name in ("ann", "bob"))
    with refused("InvalidParameterCombination"):
        ec2.delete_key_pair(KeyName="bob", KeyPairId=ann)
    for _ in range(2):
        ec2.delete_key_pair(KeyName="ann", KeyPairId=ann)
    assert [it["KeyName"] for it in ec2.describe_key_pairs()["KeyPairs"]] == ["bob"]

    web, _ = (ec2.create_security_group(GroupName=name, Description="")["GroupId"] for name in ("web", "db"))
    with refused("MissingParameter", "IpProtocol"):
        ec2.authorize_security_group_ingress(GroupId=web, SourceSecurityGroupName="db", FromPort=22, ToPort=22)
    with refused("InvalidParameterCombination"):
        ec2.delete_security_group(GroupId=web, GroupName="db")
    ec2.delete_security_group(GroupId=web, GroupName="web")


def test_a_subnet_gets_the_canonical_form_of_a_valid_block(ec2):
    with refused("InvalidParameterValue", "CidrBlock"):
        subnet(ec2, "10.0.0.256/24")
    (shown,) = ec2.describe_subnets(SubnetIds=[subnet(ec2, "10.0.0.18/24")])["Subnets"]
    assert shown["CidrBlock"] == "10.0.0.0/24"


def test_an_address_that_is_associated_concurrently_stays_with_its_instance(cloud, project, ec2, monkeypatch):
    lan = subnet(ec2)
    add_router(cloud, project)
    web = run(ec2, SubnetId=lan)
    old, new = (ec2.allocate_address(Address=f"192.0.2.{last}")["AllocationId"] for last in (200, 201))
    association = ec2.associate_address(AllocationId=old, InstanceId=web)["AssociationId"]
    change = call.change

    def overtake_with(address):
        async def overtaken(*arguments, **options):
            monkeypatch.undo()
            await asyncio.to_thread(ec2.associate_address, AllocationId=address, InstanceId=web)
            await change(*arguments, **options)

        monkeypatch.setattr(call, "change", overtaken)

    def associated():
        return [it["AllocationId"] for it in ec2.describe_addresses()["Addresses"] if "InstanceId" in it]

    overtake_with(new)
    with refused("Unavailable", "another request"):
        ec2.disassociate_address(AssociationId=association)
    assert associated() == [new]
    overtake_with(old)
    with refused("Unavailable", "another request"):
        ec2.release_address(AllocationId=old)
    assert associated() == [old]
