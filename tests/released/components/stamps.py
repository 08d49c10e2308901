"""A change log with checksums, which lists a write that the last backup lacks, and two copies of an immutable image.

The check erases that write from the log, so only the log's stored checksum can keep it from being missed.
"""

import struct

from user_machine import Wrong, wait_for

from . import pools, vms, volumes
from .common import UNENCRYPTED, WITHIN, lines, pick, same, sha
from .destinations import LINK, linked

PLACE = LINK / "nas"
FORMER, IMAGE, NEW = lines("replaced image", 1 << 20), lines("image", 1 << 20), lines("after the backup", 1 << 16)
FIRST_STAMP_AT = (8 << 10) + (4 << 20)  # the stamp of the first 64 KiB


def start(cloud):
    cloud.store()
    for name in ("pool-a", "pool-b"):
        pools.start(cloud, cloud.data / name)
    vms.start_vms(cloud, [], cloud.folder / "h1")


def images(cloud):
    return [pick(each, "name", "format") for each in cloud.json("image", "list") if each["format"] != "built in"]


def make(cloud):
    with linked(cloud):
        start(cloud)
        pools.wait_for_level(cloud)
        for content, flags in ((FORMER, ()), (IMAGE, ["--replace"])):
            cloud.run("image", "import", cloud.file("filled.raw", content), "--as", "filled", "--data-disk", *flags)
        vms.create(cloud, "ticker", "db", "--disk", 0, "--disk", "1MiB,name=data,image=filled")
        vms.boot(cloud, "db", 1)
        vms.wait_for_copies(cloud, 1)
        cloud.run("backup", "run", PLACE, "--vms", "db", "--no-trial", env=UNENCRYPTED)
        volumes.overwrite(cloud, "db", "data", NEW)
        cloud.run("vm", "stop", "db")
        wait_for(
            "each server has one version", lambda: len([*cloud.data.glob("pool-?/images/.stored/*/filled.raw")]) == 2
        )
        seen = images(cloud)
        cloud.stop(*cloud.started[:0:-1])  # Together, so that both replicas stay in sync.
        cloud.shut_down()
    same([], [*map(str, cloud.data.glob("pool-?/images/filled*"))], ("images in the layout of 0.6.0",))
    return {"images": seen, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    for server, offset in (("pool-a", 17 * pools.BLOCK), ("pool-b", 25 * pools.BLOCK)):
        (image,) = (cloud.data / server).glob("images/.stored/*/filled.raw")
        pools.damage(image, offset)
        with next((cloud.data / server).glob("disks/db-*@data.changes")).open("r+b") as log:
            log.seek(FIRST_STAMP_AT)
            same(True, struct.unpack("<I", log.read(4))[0] > 0, (server, "the write has a stamp"))
            log.seek(FIRST_STAMP_AT)
            log.write(bytes(4))
    with linked(cloud):
        start(cloud)
        vms.wait_for_copies(cloud, 1)
        same(expected["images"], images(cloud), ("the images",))
        cloud.run("backup", "run", PLACE, "--vms", "db")
        reason = cloud.json("backup", "list", PLACE, "--of", "vms/db")[0]["full_read"]
        if reason and "weekly" not in reason:  # By now, the weekly comparison may be due.
            raise Wrong(f"the backup has not used the stored change log: {reason}")
        vms.disk_of_backup(cloud, PLACE, "db", "--item", "data")
        same(sha(NEW + IMAGE[len(NEW) :]), sha((cloud.folder / "fetched.raw").read_bytes()), ("the new backup",))
        wait_for("a scrub repairs the image", lambda: [cloud.run("pool", "scrub", "--within", WITHIN)])
        vms.create(cloud, "ticker", "later", "--disk", 0, "--disk", "1MiB,name=data,image=filled")
        same(sha(IMAGE), sha(volumes.read(cloud, "later", "--disk", "data")), ("a new disk of the image",))
        cloud.shut_down()
    return "a damaged change log hides no write from the next backup; two damaged copies of an image repair each other"
