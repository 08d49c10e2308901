"""Zones, the task history, scoped keys, new quotas and VM settings, and a detached EC2 volume."""

from urllib.parse import urlencode
from xml.etree import ElementTree

from user_machine import wait_for

from . import vms, volumes
from .common import WITHIN, call, lines, pick, same, sha
from .s3_client import S3, tree

VM, DATA = "web@shop", lines("retained", 1 << 20)
KEYS = {service: (f"only-{service}", f"the-secret-for-{service}") for service in ("s3", "ec2")}
SETTINGS = [
    "--hardware",
    "4",
    "--cpu-model",
    "qemu64",
    "--disk",
    "0",
    "--disk",
    "1MiB,name=logs,bus=scsi",
    "--disk-iops",
    "5000",
    "--disk-mibps",
    "200",
    "--network",
    "back",
    "--ip",
    "192.0.2.20/24",
    "--gateway",
    "192.0.2.1",
    "--dns",
    "192.0.2.53",
    "--dns-search",
    "shop.example",
    "--nic-names",
    "ens18",
    "--guest-user",
    "ops",
    "--smbios-uuid",
    "0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5",
    "--stop-timeout",
    "5m",
    "--require-live-migration",
]


class Ec2:
    def __init__(self, url, key):
        self.signed = S3(url, key, "ec2")

    def request(self, action, **parameters):
        form = {
            "Action": action,
            "Version": "2016-11-15",
            **{name.replace("_", "."): it for name, it in parameters.items()},
        }
        return (
            "POST",
            "/ec2/shop",
            None,
            urlencode(form).encode(),
            {"content-type": "application/x-www-form-urlencoded"},
        )

    def __call__(self, action, **parameters):
        answer = tree(ElementTree.fromstring(self.signed.do(*self.request(action, **parameters))[1]))
        return {name: value for name, value in answer.items() if name != "requestId"}


def start(cloud):
    api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")
    return api, Ec2(cloud.api("ec2", "vm", "serve", "--iam"), KEYS["ec2"])


def instance_of(ec2, name):
    found = ec2("DescribeInstances", Filter_1_Name="tag:Name", Filter_1_Value_1=name)
    return found["reservationSet"][0]["item"][0]["instancesSet"][0]["item"][0]


def look(cloud, api, ec2):
    tasks = [task for task in cloud.json("task", "history", VM) if task["kind"] != "export"]  # Reading a disk adds one.
    return {
        "vm": pick(call("GET", f"{api}/v1/vms/{VM}"), "uuid", "spec"),
        "cloud-init": call("GET", f"{api}/v1/vms/{VM}/cloud-init"),
        "quota": cloud.json("quota", "show", "shop"),
        "zones": [pick(zone, "name", "machines") for zone in call("GET", f"{api}/v1/status")["zones"]],
        "tasks": [cloud.json("task", "show", task["id"]) for task in tasks],
        "keys": cloud.json("s3", "user", "list"),
        "EC2 status of the S3 key": Ec2(ec2.signed.url, KEYS["s3"]).signed.attempt(*ec2.request("DescribeVolumes"))[0],
        **{action: ec2(action) for action in ("DescribeVolumes", "DescribeSubnets", "DescribeSecurityGroups")},
    }


def make(cloud):
    cloud.store()
    password = cloud.file("password", volumes.PASSWORD)
    cloud.run("iam", "init", "ann", "--new-password-file", password)
    cloud.run("login", "ann", "--server", cloud.api("iam", "iam", "serve"), "--password-file", password)
    cloud.run("iam", "project", "create", "shop")
    cloud.run("quota", "set", "shop", "--disk", "1GiB", "--backups", "3GiB")
    for service, (access, secret) in KEYS.items():
        cloud.run(
            "s3",
            "user",
            "create",
            "ann",
            "--iam",
            "--service",
            service,
            "--access-key",
            access,
            "--secret-file",
            cloud.file("secret", secret),
        )
    api, ec2 = start(cloud)
    cloud.run("cluster", "zone", "set", "room-a", "h1")
    for step in ("create", "delete", "create"):  # The second network of a name has another EC2 ID.
        cloud.run(
            "network",
            step,
            "lan@shop",
            *(["--subnet", "10.7.0.0/24", "--backend", "socket"] if step == "create" else []),
        )
    ec2("CreateSecurityGroup", GroupName="web", GroupDescription="for the shop")
    vms.create(cloud, "ticker", VM, *SETTINGS)
    vms.create(cloud, "ticker", "old@shop", "--disk", 0, "--disk", "1MiB,name=data")
    volumes.overwrite(cloud, "old@shop", "data", DATA)
    for name in (VM, "old@shop"):
        vms.boot(cloud, name, 1)
        cloud.run("vm", "stop", name)
    old = instance_of(ec2, "old")
    volume = old["blockDeviceMapping"][0]["item"][-1]["ebs"][0]["volumeId"][0]
    ec2("CreateTags", ResourceId_1=volume, Tag_1_Key="Name", Tag_1_Value="orders")
    ec2("DetachVolume", VolumeId=volume)
    ec2("TerminateInstances", InstanceId_1=old["instanceId"][0])
    wait_for(
        "the instance is terminated", lambda: instance_of(ec2, "old")["instanceState"][0]["name"] == ["terminated"]
    )
    wait_for("the tasks have ended", lambda: not cloud.json("task", "history", "--state", "running"))
    seen, root = look(cloud, api, ec2), vms.describe_disk(volumes.read(cloud, VM))
    cloud.shut_down()
    return {"seen": seen, "volume": volume, "root": root}


def check(cloud, expected):
    cloud.store()
    api, ec2 = start(cloud)
    for volume in expected["seen"]["DescribeVolumes"]["volumeSet"][0]["item"]:
        for attachment in (each["item"][0] for each in volume["attachmentSet"] if each):
            if attachment["device"] == ["/dev/disk/by-id/virtio-logs"]:  # A termination keeps what EC2 did not attach.
                attachment["deleteOnTermination"] = ["false"]
    same(expected["seen"], look(cloud, api, ec2))
    ec2(
        "AttachVolume",
        VolumeId=expected["volume"],
        InstanceId=instance_of(ec2, "web")["instanceId"][0],
        Device="/dev/sdf",
    )
    (disk,) = wait_for(
        "the volume has moved", lambda: call("GET", f"{api}/v1/vms/{VM}")["spec"]["disks"].keys() - {"logs"}
    )
    cloud.run("vm", "start", VM, "--within", WITHIN)
    vms.goes_on(cloud, VM, expected["root"])
    cloud.run("vm", "stop", VM, "--force")
    same(sha(DATA), sha(volumes.read(cloud, VM, "--disk", disk)), ("the retained volume",))
    cloud.shut_down()
    return "zones, tasks, quotas, scoped keys and EC2 IDs; a retained volume moves to a VM of hardware version 4"
