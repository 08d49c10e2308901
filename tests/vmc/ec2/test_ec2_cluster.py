"""Volumes, snapshots and images through boto3, with a real pool, a real guest and `plasma vm serve`."""

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from ec2_cluster import PROJECT, Ec2Cluster

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.qemu_programs import find_qemu

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]

OFTEN = {"Delay": 0.3, "MaxAttempts": 400}
SMALL = {"InstanceType": "c1m64mb", "MinCount": 1, "MaxCount": 1}


def test_data_reaches_other_instances_through_snapshots_and_images(tmp_path):
    try:
        find_qemu()
    except PlasmaError as error:
        pytest.skip(str(error))
    with Ec2Cluster(tmp_path, hosts=1) as cluster:
        ec2 = boto3.session.Session().client(
            "ec2",
            endpoint_url=cluster.endpoint,
            region_name="us-east-1",
            aws_access_key_id=cluster.keys["access_key_id"],
            aws_secret_access_key=cluster.keys["secret_access_key"],
            config=Config(proxies={}),
        )

        def wait(waiter, **ids):
            ec2.get_waiter(waiter).wait(**ids, WaiterConfig=OFTEN)

        def launch(image, name, **more):
            tags = [{"ResourceType": "instance", "Tags": [{"Key": "Name", "Value": name}]}]
            (instance,) = ec2.run_instances(ImageId=image, TagSpecifications=tags, **SMALL, **more)["Instances"]
            wait("instance_status_ok", InstanceIds=[instance["InstanceId"]])
            return instance["InstanceId"]

        cluster.plasma("quota", "set", PROJECT, "--allow-network", "user")
        cluster.wait("the pool has images", lambda: ec2.describe_images()["Images"])
        first = launch("ticker", "first")
        cluster.wait("the console has output", lambda: ec2.get_console_output(InstanceId=first)["Output"])
        (root,) = ec2.describe_volumes()["Volumes"]
        snapshot = ec2.create_snapshot(VolumeId=root["VolumeId"], Description="before")["SnapshotId"]
        wait("snapshot_completed", SnapshotIds=[snapshot])
        assert snapshot in cluster.plasma("vm", "snapshot", "list", f"first@{PROJECT}")

        with pytest.raises(ClientError, match="NoReboot"):
            ec2.create_image(InstanceId=first, Name="golden")
        image = ec2.create_image(InstanceId=first, Name="golden (1.0)", NoReboot=True)["ImageId"]
        wait("image_available", ImageIds=[image])
        assert [it["Name"] for it in ec2.describe_images(Owners=["self"])["Images"]] == ["golden (1.0)"]
        second = launch(image, "second", BlockDeviceMappings=[{"DeviceName": "/dev/sdb", "Ebs": {"VolumeSize": 1}}])

        volume = ec2.create_volume(AvailabilityZone="us-east-1a", SnapshotId=snapshot)["VolumeId"]
        ec2.attach_volume(VolumeId=volume, InstanceId=second, Device="/dev/sdf")
        attached = [{"Name": "attachment.status", "Values": ["attached"]}]
        cluster.wait("it is plugged in", lambda: ec2.describe_volumes(VolumeIds=[volume], Filters=attached)["Volumes"])
        copy = tmp_path / "copy.raw"
        cluster.plasma("vm", "export-disk", f"second@{PROJECT}", str(copy), "--disk", volume.replace("-", ""))
        with copy.open("rb") as file:
            assert file.read(512)[510:] == b"\x55\xaa", "the volume has the boot sector of the snapshot"
        ec2.modify_volume(VolumeId=volume, Size=2)
        done = [{"Name": "modification-state", "Values": ["completed"]}]
        cluster.wait(
            "it has grown",
            lambda: ec2.describe_volumes_modifications(VolumeIds=[volume], Filters=done)["VolumesModifications"],
        )

        ec2.stop_instances(InstanceIds=[second], SkipOsShutdown=True)
        wait("instance_stopped", InstanceIds=[second])
        assert ec2.detach_volume(VolumeId=volume, Force=True)["State"] == "detached"
        ec2.delete_snapshot(SnapshotId=snapshot)
        ec2.terminate_instances(InstanceIds=[second])
        ec2.stop_instances(InstanceIds=[first], SkipOsShutdown=True)
        wait("instance_stopped", InstanceIds=[first])
        ec2.attach_volume(VolumeId=volume, InstanceId=first, Device="/dev/sdf")
        cluster.wait("the old VM is gone", lambda: "second" not in cluster.plasma("vm", "list", "--project", PROJECT))
        ec2.start_instances(InstanceIds=[first])
        wait("instance_status_ok", InstanceIds=[first])
        moved = tmp_path / "moved.raw"
        cluster.plasma("vm", "export-disk", f"first@{PROJECT}", str(moved), "--disk", volume.replace("-", ""))
        with copy.open("rb") as before, moved.open("rb") as after:
            assert before.read(1 << 20) == after.read(1 << 20)
        assert moved.stat().st_size == 2 << 30

        ec2.deregister_image(ImageId=image)
        ec2.terminate_instances(InstanceIds=[first, second])
        ec2.delete_volume(VolumeId=volume)
        wait("instance_terminated", InstanceIds=[first, second])
        assert not ec2.describe_volumes()["Volumes"] + ec2.describe_snapshots()["Snapshots"]
        cluster.wait("the image is gone", lambda: not ec2.describe_images(Owners=["self"])["Images"])
