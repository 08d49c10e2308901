"""Two storage servers that were stopped cleanly, with a CRC32C for every 4 KiB block of their volumes.

The check damages the replicas before any server starts, so only the stored checksums can reveal the damage.
"""

import os

from user_machine import Wrong, wait_for

from . import drives, vms, volumes
from .common import WITHIN, lines, same, sha

BLOCK, CHUNK = 1 << 12, 1 << 16
OLD, NEW = lines("before the snapshot", 1 << 20), lines("after the snapshot", CHUNK + BLOCK)
DAMAGE = {  # The blocks of `data` are in one chunk, so neither replica has an intact copy of that chunk.
    "pool-a/disks/db-*@data.raw": 4 * CHUNK + BLOCK + 5,
    "pool-b/disks/db-*@data.raw": 4 * CHUNK + 9 * BLOCK + 5,
    "pool-?/disks/lost-*@data.raw": 2 * BLOCK + 5,
}


def start(cloud, host=None):
    vms.start_vms(cloud, [cloud.data / "pool-a", cloud.data / "pool-b"], host)


def make(cloud):
    cloud.store()
    start(cloud, cloud.folder / "h1")
    for name in ("db", "lost"):
        vms.create(cloud, "ticker", name, "--disk", 0, "--disk", "1MiB,name=data")
        vms.boot(cloud, name, 1)
        volumes.overwrite(cloud, name, "data", OLD)
    vms.wait_for_copies(cloud, 2)
    cloud.run("vm", "snapshot", "create", "db", "before")
    wait_for("the snapshot is replicated", lambda: "replicating" not in cloud.run("vm", "snapshot", "list", "db"))
    volumes.overwrite(cloud, "db", "data", NEW)
    for name in ("db", "lost"):
        cloud.run("vm", "stop", name)
    cloud.run("pool", "scrub", "--within", WITHIN)
    root = vms.describe_disk(volumes.read(cloud, "db"))
    cloud.stop(*cloud.started[:0:-1])  # Together, so that both replicas stay in sync.
    cloud.shut_down()
    same(8, len([*cloud.data.glob("pool-*/disks/*.crc")]), ("the number of checksum files",))
    times = {
        str(file.relative_to(cloud.data)): file.stat().st_mtime_ns
        for file in sorted(cloud.data.glob("pool-*/**/*.raw"))
    }
    return {"root": root, "modified_ns": times}


def check(cloud, expected):
    for pattern, offset in DAMAGE.items():
        for path in cloud.data.glob(pattern):
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(b"damage")
    for name, modified_ns in expected["modified_ns"].items():
        os.utime(cloud.data / name, ns=(modified_ns, modified_ns))
    cloud.store()
    start(cloud, cloud.folder / "h1")
    wait_for("db has two replicas", lambda: drives.replicas(cloud)["in_sync"])
    data = wait_for("the volume is readable", lambda: volumes.read(cloud, "db", "--disk", "data"))
    same(sha(NEW + OLD[len(NEW) :]), sha(data), ("the repaired volume",))
    same(sha(OLD), sha(volumes.read(cloud, "db", "--disk", "data", "--snapshot", "before")), ("the snapshot",))
    if cloud.attempt("vm", "export-disk", "lost", cloud.folder / "lost.raw", "--disk", "data")[0] == 0:
        raise Wrong("a block that is damaged on both replicas is exported")
    volumes.read(cloud, "lost")  # The refusal concerns only the damaged volume.
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.goes_on(cloud, "db", expected["root"])
    cloud.shut_down()
    return "two damaged replicas repair each other block by block; damage on both replicas is not exported"
