"""Two storage servers with one checksum format for an image, a snapshot and a clone, and with a recorded bad block.

The check damages other blocks of each file on the two servers, so no server has an intact copy of any of these files.
"""

from user_machine import Wrong, wait_for

from . import pools, vms, volumes
from .common import WITHIN, lines, pick, same, sha
from .pools import BLOCK

IMAGE, OLD, NEW = lines("image", 1 << 20), lines("before the snapshot", 1 << 18), lines("after the snapshot", 1 << 16)
SNAPSHOT = OLD + IMAGE[len(OLD) :]
BAD_AT = 2 * BLOCK
DAMAGED = ("images/filled*", "snapshots/*/*data.raw", "disks/twin-*@data.raw")


def start(cloud):
    cloud.store()
    for name in ("pool-a", "pool-b"):
        pools.start(cloud, cloud.data / name)
    vms.start_vms(cloud, [], cloud.folder / "h1")


def bad_blocks(cloud):
    return pick(cloud.json("pool", "bad-blocks", "lost", codes=(0, 7))["vms"]["lost"], "ranges", "bad", "doubtful")


def make(cloud):
    start(cloud)
    pools.wait_for_level(cloud)
    cloud.run("image", "import", cloud.file("filled.raw", IMAGE), "--as", "filled", "--data-disk")
    for name in ("db", "lost"):
        vms.create(cloud, "ticker", name, "--disk", 0, "--disk", "1MiB,name=data,image=filled")
        vms.boot(cloud, name, 1)
    volumes.overwrite(cloud, "db", "data", OLD)
    vms.wait_for_copies(cloud, 2)
    cloud.run("vm", "snapshot", "create", "db", "before")
    wait_for("the snapshot is replicated", lambda: "replicating" not in cloud.run("vm", "snapshot", "list", "db"))
    volumes.overwrite(cloud, "db", "data", NEW)
    cloud.run("vm", "stop", "db", "lost")
    cloud.run("vm", "clone", "db", "twin", "--snapshot", "before", "--stopped")
    vms.wait_for_copies(cloud, 3)
    for path in cloud.data.glob("pool-?/disks/lost-*@data.raw"):
        pools.damage(path, BAD_AT)
    cloud.run("pool", "scrub", "--within", WITHIN, codes=(7,))
    found = bad_blocks(cloud)
    same({"bad": 1, "ranges": [{"offset": BAD_AT}]}, found)
    cloud.stop(*cloud.started[:0:-1])  # Together, so that both replicas stay in sync.
    cloud.shut_down()
    return {"bad blocks": found, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    for server, offset in (("pool-a", 17 * BLOCK), ("pool-b", 25 * BLOCK)):
        for pattern in DAMAGED:
            (path,) = (cloud.data / server).glob(pattern)
            pools.damage(path, offset)
    start(cloud)
    vms.wait_for_copies(cloud, 3)
    same(expected["bad blocks"], wait_for("the bad blocks are listed", lambda: bad_blocks(cloud)), ("before any read",))
    cloud.run("pool", "scrub", "--within", WITHIN, codes=(7,))
    vms.create(cloud, "ticker", "later", "--disk", 0, "--disk", "1MiB,name=data,image=filled")
    for title, content, words in (
        ("a new disk of the image", IMAGE, ["later"]),
        ("the snapshot", SNAPSHOT, ["db", "--snapshot", "before"]),
        ("the clone", SNAPSHOT, ["twin"]),
        ("the original", NEW + SNAPSHOT[len(NEW) :], ["db"]),
    ):
        data = wait_for(f"{title} is readable", lambda words=words: volumes.read(cloud, *words, "--disk", "data"))
        same(sha(content), sha(data), (title,))
    rescued = cloud.folder / "rescued.raw"
    if cloud.attempt("vm", "export-disk", "lost", rescued, "--disk", "data")[0] == 0:
        raise Wrong("a disk with a bad block is exported without an error")
    same(sha(pools.zeroed(IMAGE, BAD_AT)), sha(rescued.read_bytes()), ("the export around the bad block",))
    cloud.run("pool", "bad-blocks", "lost", "--zero", "--accept-data-loss")
    same(sha(pools.zeroed(IMAGE, BAD_AT)), sha(volumes.read(cloud, "lost", "--disk", "data")), ("the resolved disk",))
    cloud.shut_down()
    return "an image, a snapshot and a clone are repaired block by block; the bad block is known before any read"
