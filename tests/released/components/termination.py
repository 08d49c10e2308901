"""An EC2 instance whose termination waits for its host, with a volume that must outlive it, and a placement group."""

from user_machine import wait_for

from . import pools, vms, volumes
from .common import call, lines, pick, same, sha
from .records import KEYS, Ec2, instance_of

DATA = lines("retained", 1 << 20)


def start(cloud, host=None):
    api = vms.start_vms(cloud, [cloud.data / "pool"], host)
    return api, Ec2(cloud.api("ec2", "vm", "serve", "--iam"), KEYS["ec2"])


def state(ec2):
    return instance_of(ec2, "old")["instanceState"][0]["name"][0]


def look(ec2):
    return {
        "instance": pick(instance_of(ec2, "old"), "instanceId", "instanceState", "tagSet"),
        "groups": ec2("DescribePlacementGroups"),
    }


def make(cloud):
    cloud.store()
    password, (access, secret) = cloud.file("password", volumes.PASSWORD), KEYS["ec2"]
    cloud.run("iam", "init", "ann", "--new-password-file", password)
    cloud.run("login", "ann", "--server", cloud.api("iam", "iam", "serve"), "--password-file", password)
    cloud.run("iam", "project", "create", "shop")
    cloud.run(
        "s3",
        "user",
        "create",
        "ann",
        "--iam",
        "--service",
        "ec2",
        "--access-key",
        access,
        "--secret-file",
        cloud.file("secret", secret),
    )
    _, ec2 = start(cloud, cloud.folder / "h1")
    pools.wait_for_level(cloud)
    ec2("CreatePlacementGroup", GroupName="apart", Strategy="spread")
    vms.create(cloud, "ticker", "old@shop", "--disk", 0, "--disk", "1MiB,name=data")
    vms.boot(cloud, "old@shop", 1)
    volumes.overwrite(cloud, "old@shop", "data", DATA)
    old = instance_of(ec2, "old")
    instance, disk = old["instanceId"][0], old["blockDeviceMapping"][0]["item"][-1]
    ec2("CreateTags", ResourceId_1=instance, Tag_1_Key="team", Tag_1_Value="shop")
    keep = {
        "BlockDeviceMapping_1_DeviceName": disk["deviceName"][0],
        "BlockDeviceMapping_1_Ebs_DeleteOnTermination": "false",
    }
    ec2("ModifyInstanceAttribute", InstanceId=instance, **keep)
    cloud.kill(next(each for each in cloud.started if each.log.stem == "h1"))
    ec2("TerminateInstances", InstanceId_1=instance)
    same("shutting-down", state(ec2))
    seen = look(ec2)
    cloud.shut_down()
    return {"seen": seen, "volume": disk["ebs"][0]["volumeId"][0]}


def check(cloud, expected):
    cloud.store()
    api, ec2 = start(cloud)
    same(expected["seen"], look(ec2))
    vms.start_host(cloud, api, cloud.folder / "h1")
    wait_for("the instance is terminated", lambda: state(ec2) == "terminated")
    (volume,) = ec2("DescribeVolumes")["volumeSet"][0]["item"]
    same({"volumeId": [expected["volume"]], "status": ["available"]}, volume, ("the retained volume",))
    (holder,) = (each["name"] for each in call("GET", f"{api}/v1/vms"))
    same("old-volumes", holder.rpartition("-")[0], ("the VM that keeps it",))
    same(
        sha(DATA), sha(wait_for("it is readable", lambda: volumes.read(cloud, holder, "--disk", "data"))), ("its data",)
    )
    cloud.shut_down()
    return "a pending termination ends once a host runs, and keeps the volume; tags and a placement group"
