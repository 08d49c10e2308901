"""Two replicas that have each taken writes which the other lacks, because an operator promoted the outdated one."""

from user_machine import wait_for

from . import pools, vms, volumes
from .common import WITHIN, lines, same, sha

BOTH, FIRST, SECOND = lines("on both servers", 1 << 20), lines("on the first", 1 << 17), lines("on the second", 1 << 16)


def over(change):
    return sha(change + BOTH[len(change) :])


def diverged(cloud):
    return pools.replicas(cloud, "db").get("diverged")


def make(cloud):
    cloud.store()
    first = pools.start(cloud, cloud.data / "pool-a")
    vms.start_vms(cloud, [], cloud.folder / "h1")
    pools.wait_for_level(cloud)
    vms.create(cloud, "ticker", "db", "--disk", 0, "--disk", "1MiB,name=data")
    vms.boot(cloud, "db", 1)
    volumes.overwrite(cloud, "db", "data", BOTH)
    second = pools.start(cloud, cloud.data / "pool-b")
    vms.wait_for_copies(cloud, 1)
    cloud.stop(second)
    volumes.overwrite(cloud, "db", "data", FIRST)
    cloud.run("vm", "stop", "db")
    root = vms.describe_disk(volumes.read(cloud, "db"))
    cloud.stop(first)
    pools.start(cloud, cloud.data / "pool-b")
    wait_for("the outdated replica is promoted", lambda: [cloud.run("pool", "promote", "db", "--accept-data-loss")])
    cloud.run("vm", "start", "db", "--within", WITHIN)
    volumes.overwrite(cloud, "db", "data", SECOND)
    cloud.run("vm", "stop", "db", "--force")
    pools.start(cloud, cloud.data / "pool-a")
    servers = wait_for("the replicas have diverged", lambda: diverged(cloud))
    cloud.shut_down()
    return {"root": root, "diverged": servers, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    cloud.store()
    pools.start(cloud, cloud.data / "pool-b")
    same(expected["diverged"], diverged(cloud), ("the diverged servers in the store",))
    pools.start(cloud, cloud.data / "pool-a")
    vms.start_vms(cloud, [], cloud.folder / "h1")
    data = wait_for("the volume is readable", lambda: volumes.read(cloud, "db", "--disk", "data"))
    same(over(SECOND), sha(data), ("the promoted replica",))
    same(expected["diverged"], diverged(cloud), ("the diverged servers once both run",))
    cloud.run("pool", "promote", "db", "--server", *expected["diverged"], "--accept-data-loss")
    vms.wait_for_copies(cloud, 1)
    same(over(FIRST), sha(volumes.read(cloud, "db", "--disk", "data")), ("the chosen replica",))
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.goes_on(cloud, "db", expected["root"])
    cloud.shut_down()
    return "neither replica is overwritten until an operator chooses; the guest then continues from the returned one"
