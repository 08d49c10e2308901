"""The last in-sync replica has lost its checksums, and has derived new ones that approve a damaged block.

The outdated replica has the intact block. It repairs the other only if that one remembers the origin of its checksums.
"""

from user_machine import wait_for

from . import pools, vms, volumes
from .common import WITHIN, lines, pick, same, sha

OLD, NEW = lines("on both servers", 1 << 20), lines("on one server", 1 << 16)
CURRENT = NEW + OLD[len(NEW) :]
DAMAGED_AT = 200 * pools.BLOCK


def content(cloud):
    return sha(wait_for("the volume is readable", lambda: volumes.read(cloud, "db", "--disk", "data")))


def look(cloud):
    return {"data": content(cloud), **pick(cloud.json("pool", "bad-blocks", "db")["vms"]["db"], "bad", "unverified")}


def make(cloud):
    cloud.store()
    servers = {name: pools.start(cloud, cloud.data / name) for name in ("pool-a", "pool-b")}
    vms.start_vms(cloud, [], cloud.folder / "h1")
    pools.wait_for_level(cloud)
    vms.create(cloud, "ticker", "db", "--disk", 0, "--disk", "1MiB,name=data")
    vms.boot(cloud, "db", 1)
    volumes.overwrite(cloud, "db", "data", OLD)
    vms.wait_for_copies(cloud, 1)
    cloud.run("vm", "stop", "db")
    primary = pools.replicas(cloud, "db")["server"]
    outdated, current = sorted(servers, key=lambda name: (cloud.data / name / "server").read_text().strip() == primary)
    cloud.stop(servers[outdated])
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.boot(cloud, "db", 2)
    volumes.overwrite(cloud, "db", "data", NEW)
    cloud.run("vm", "stop", "db")
    cloud.stop(servers[current])
    (volume,) = (cloud.data / current).glob("disks/db-*@data.raw")
    pools.damage(volume, DAMAGED_AT)
    volume.with_suffix(".crc").unlink()
    pools.start(cloud, cloud.data / current)
    seen = wait_for("the checksums are derived", lambda: (now := look(cloud))["unverified"] and now)
    cloud.run("pool", "scrub", "--within", WITHIN, codes=(0, 9))
    cloud.shut_down()
    same(sha(volume.read_bytes()), seen["data"], ("the damaged volume",))
    return {"seen": seen, "servers": [current, outdated], "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    current, outdated = (cloud.data / name for name in expected["servers"])
    cloud.store()
    pools.start(cloud, current)
    vms.start_vms(cloud, [])
    same(expected["seen"], wait_for("the replica is open", lambda: look(cloud)), ("alone",))
    pools.start(cloud, outdated)
    wait_for("the damaged block is repaired", lambda: content(cloud) == sha(CURRENT))
    vms.wait_for_copies(cloud, 1)
    cloud.shut_down()
    same(
        [sha(CURRENT)] * 2,
        [sha(file.read_bytes()) for file in cloud.data.glob("pool-?/disks/db-*@data.raw")],
        ("the replicas",),
    )
    return "derived checksums count as unverified, and yield to the own checksums of a returning replica"
