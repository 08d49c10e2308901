"""A project with a quota, and its VM with two volumes, two NICs, three replicas, a snapshot and a pending clone."""

import json
import tomllib

from user_machine import Wrong, wait_for

from . import vms
from .common import WITHIN, call, lines, pick, same, sha

VM, CLONE = "db@shop", "copy@shop"
PASSWORD = "amber kettle walks north"


def overwrite(cloud, vm, volume, content):
    """Write to the start of a running VM's volume through its NBD export, as its guest would."""
    export = cloud.json("vm", "show", vm)["export"]
    url = f"nbd://{export['address']}/{export['name']}.{volume}"
    cloud.qemu_img(
        "convert", "-n", "-f", "raw", "-O", "raw", "-t", "writethrough", cloud.file("written.raw", content), url
    )


def read(cloud, vm, *flags):
    file = cloud.folder / "exported.raw"
    file.unlink(missing_ok=True)
    cloud.run("vm", "export-disk", vm, file, *flags)
    return file.read_bytes()


def contents(cloud, *flags):
    return {"root": vms.describe_disk(read(cloud, VM, *flags)), "data": sha(read(cloud, VM, "--disk", "data", *flags))}


def replicas(cloud):
    return next(iter(cloud.json("pool", "list")["pools"][0]["disks"].values()))


def look(cloud, api):
    return {
        "vms": [pick(vm, "name", "uuid", "spec") for vm in call("GET", f"{api}/v1/vms")],
        "vm export": tomllib.loads(cloud.run("vm", "export")),
        "nics": cloud.json("vm", "nic", "list", VM),
        "quota": cloud.json("quota", "show", "shop"),
        "snapshots": cloud.json("vm", "snapshot", "list", VM),
        "now": contents(cloud),
        "snapshot": contents(cloud, "--snapshot", "before"),
    }


def make(cloud):
    cloud.store()
    password = cloud.file("password", PASSWORD)
    cloud.run("iam", "init", "ann", "--new-password-file", password)
    cloud.run("login", "ann", "--server", cloud.api("iam", "iam", "serve"), "--password-file", password)
    cloud.run("iam", "project", "create", "shop")
    cloud.run(
        "quota", "set", "shop", "--vms", 2, "--cpus", 8, "--memory", "1GiB", "--disk", "1GiB", "--max-priority", 20
    )
    pools = [cloud.data / f"pool-{name}" for name in "abc"]
    api = vms.start_vms(cloud, pools, cloud.data / "h1")
    cloud.run("network", "create", "lan@shop", "--subnet", "10.7.0.0/24", "--backend", "socket")
    nics = ["--network", "lan", "--network", "back,mac=52:54:00:12:34:56,model=e1000"]
    disks = ["--disk", 0, "--disk", "1MiB,name=data", "--replicas", 3]
    vms.create(cloud, "ticker", "first@shop", *disks, *nics, "--tag", "team=shop", "--priority", 20)
    vms.boot(cloud, "first@shop", 1)
    cloud.run("vm", "disk", "grow", "first@shop", "data", "2MiB")
    old, new = lines("before the snapshot", 3 << 19), lines("after the snapshot", 1 << 17)
    overwrite(cloud, "first@shop", "data", old)
    cloud.run("vm", "stop", "first@shop")
    cloud.run("vm", "rename", "first@shop", VM)  # The disk's files keep the old name.
    wait_for("there are three replicas", lambda: len(replicas(cloud)["complete"]) == 3)
    cloud.run("vm", "snapshot", "create", VM, "before", "--description", "before the upgrade ✓")
    cloud.run("vm", "start", VM, "--within", WITHIN)
    vms.boot(cloud, VM, 2)
    overwrite(cloud, VM, "data", new)
    cloud.run("vm", "stop", VM)
    cloud.run("vm", "clone", VM, CLONE, "--snapshot", "before", "--stopped")
    wait_for(
        "the snapshot is replicated", lambda: "replicating" not in json.dumps(cloud.json("vm", "snapshot", "list", VM))
    )
    seen, state = look(cloud, api), replicas(cloud)
    same(
        [sha(each.ljust(2 << 20, b"\0")) for each in (old, new + old[len(new) :])],
        [seen["snapshot"]["data"], seen["now"]["data"]],
    )
    same(3, len(state["complete"]))
    cloud.stop(cloud.started[-1])  # the host
    cloud.kill(*cloud.started)  # all at once, so that all three replicas stay in sync
    vms.remove_logs(cloud)
    return {
        "seen": seen,
        "secondaries": [each.name for each in pools if (each / "server").read_text().strip() != state["server"]],
    }


def check(cloud, expected):
    member, seen = cloud.store(), expected["seen"]
    wait_for(
        "the killed servers' leases expire",
        lambda: not any(pool["servers"] for pool in cloud.json("pool", "list")["pools"]),
        member,
    )
    api = vms.start_vms(cloud, [cloud.data / name for name in expected["secondaries"]], cloud.data / "h1")
    wait_for("a secondary has taken over", lambda: len(replicas(cloud)["complete"]) == 2)
    same(seen, look(cloud, api))
    if cloud.attempt("vm", "create", "ticker", "third@shop", "--stopped")[0] == 0:
        raise Wrong("the quota of two VMs is not enforced")
    for name, disk in ((VM, seen["now"]), (CLONE, seen["snapshot"])):
        cloud.run("vm", "start", name, "--within", WITHIN)
        vms.goes_on(cloud, name, disk["root"])
        cloud.run("vm", "stop", name)
        same(disk["data"], sha(read(cloud, name, "--disk", "data")), (name, "data"))
    cloud.run("vm", "snapshot", "rollback", VM, "before")
    same(seen["snapshot"], contents(cloud), ("after a rollback",))
    cloud.shut_down()
    return "two volumes and a snapshot, read from the secondaries; the clone starts, a rollback works, the quota holds"
