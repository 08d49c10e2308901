"""Two storage servers with two drives each, and a snapshot of the store that is older than their replicas.

The snapshot names the outdated replica as the primary, so only the replicas' histories show which one is current.
"""

import os
import struct
import zlib

from user_machine import wait_for

from . import vms, volumes
from .common import WITHIN, address, call, lines, pick, same, sha
from .machine import take_links

OLD, NEW = lines("on both servers", 2 << 20), lines("on one server", 1 << 17)
DAMAGED_AT = (1 << 20) + 5


def start_servers(cloud):
    servers = {}
    for name in "ab":
        folder, drive = cloud.data / f"pool-{name}", cloud.data / f"hdd-{name}"
        drive.mkdir(exist_ok=True)
        flags = ["--data-dir", folder, "--drive", f"ssd:{folder}", "--drive", f"hdd:{drive}", "--scrub-interval", "0s"]
        servers[folder] = cloud.service(folder.name, "pool", "serve", *flags, "--listen", address())
    return servers


def replicas(cloud):
    return next(
        (
            it
            for pool in cloud.json("pool", "list")["pools"]
            for name, it in pool["disks"].items()
            if name.startswith("db")
        ),
        {},
    )


def describe_late(api):
    vm = call("GET", f"{api}/v1/vms/late")
    return {**pick(vm, "uuid", "spec"), "cloud-init": call("GET", f"{api}/v1/vms/late/cloud-init")}


def bind_to_inode(log, volume):
    """Put the unpacked volume's inode into its change log. Otherwise the log and the checksums count as foreign.

    The log begins with a CRC-32, a length and a MessagePack array, whose first element is the inode.
    """
    with log.open("r+b") as file:
        body = file.read(struct.unpack("<II", file.read(8))[1])
        width = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}.get(body[1], 0)
        body = body[:1] + b"\xcf" + volume.stat().st_ino.to_bytes(8, "big") + body[2 + width :]
        file.seek(0)
        file.write(struct.pack("<II", zlib.crc32(body), len(body)) + body)


def is_converted(cloud):
    """Return whether the disk and the snapshot of `db` have only checksums of this release, on their own drives."""
    files = [*cloud.data.glob("pool-*/snapshots/*/*.raw"), *cloud.data.glob("pool-*/disks/db-*.raw")]
    return all(it.resolve().with_suffix(".crc").exists() and not it.with_suffix(".sums").exists() for it in files)


def make(cloud):
    cloud.store(cloud.folder / "store")
    servers, api = start_servers(cloud), vms.start_vms(cloud, [], cloud.folder / "h1")
    wait_for(
        "both servers are online", lambda: [len(it["servers"]) for it in cloud.json("pool", "list")["pools"]] == [2]
    )
    vms.create(cloud, "ticker", "db", "--disk", "0,class=ssd", "--disk", "2MiB,name=data,class=hdd")
    vms.boot(cloud, "db", 1)
    volumes.overwrite(cloud, "db", "data", OLD)
    vms.wait_for_copies(cloud, 1)
    cloud.run("vm", "stop", "db")
    cloud.run("vm", "snapshot", "create", "db", "before")
    wait_for("the snapshot is replicated", lambda: "replicating" not in cloud.run("vm", "snapshot", "list", "db"))
    cloud.run("pool", "scrub", "--within", WITHIN)
    cloud.run("chainfire", "snapshot", "save", cloud.data / "store.snapshot")
    primary = replicas(cloud)["server"]
    current, outdated = sorted(servers, key=lambda folder: (folder / "server").read_text().strip() == primary)
    cloud.stop(servers[outdated])
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.boot(cloud, "db", 2)
    volumes.overwrite(cloud, "db", "data", NEW)
    vms.create(cloud, "ticker", "late", "--tag", "new", "--cloud-init", cloud.file("user-data", vms.SEED["user-data"]))
    vms.boot(cloud, "late", 1)
    for name in ("db", "late"):
        cloud.run("vm", "stop", name)
    cloud.run("pool", "scrub", "--within", WITHIN, codes=(0, 9))
    expected = {
        "late": describe_late(api),
        "roots": {name: vms.describe_disk(volumes.read(cloud, name)) for name in ("db", "late")},
    }
    cloud.shut_down()
    times = {
        str(file.relative_to(cloud.data)): file.stat().st_mtime_ns
        for file in sorted(cloud.data.glob("pool-*/**/*.raw"))
    }
    return {**expected, "current": current.name, "modified_ns": times, "links": take_links(cloud.data)}


def check(cloud, expected):
    for link, to in expected["links"].items():
        (cloud.data / link).symlink_to(cloud.data / to)
    with next(cloud.data.glob(f"{expected['current']}/disks/db-*@data.raw")).open("r+b") as file:
        file.seek(DAMAGED_AT)  # Only the stored checksum reveals this damage.
        file.write(b"damage")
    for name, modified_ns in expected["modified_ns"].items():
        os.utime(cloud.data / name, ns=(modified_ns, modified_ns))
    for log in cloud.data.glob("pool-*/disks/*.changes"):
        bind_to_inode(log, log.with_suffix(".raw"))

    store, peer = cloud.folder / "store", address()
    member = "--name", "n1", "--data-dir", store, "--initial-cluster", f"n1={peer}", "--cluster-token", "restored"
    cloud.run("chainfire", "snapshot", "restore", cloud.data / "store.snapshot", *member)
    cloud.store(store, peer=peer)
    current = (cloud.data / expected["current"] / "server").read_text().strip()
    start_servers(cloud)
    api = vms.start_vms(cloud, [])
    wait_for(
        "the newer replica becomes the primary",
        lambda: (now := replicas(cloud))["server"] == current and now["in_sync"],
    )
    wait_for("a scrub repairs the damage", lambda: [cloud.run("pool", "scrub", "--within", WITHIN)])
    same(sha(NEW + OLD[len(NEW) :]), sha(volumes.read(cloud, "db", "--disk", "data")), ("the repaired data volume",))
    same(sha(OLD), sha(volumes.read(cloud, "db", "--disk", "data", "--snapshot", "before")), ("the snapshot",))
    disks = call("GET", f"{api}/v1/vms/db")["spec"]
    same({"disk_class": "ssd", "disks": {"data": {"drive_class": "hdd"}}}, disks, ("the drive classes",))
    wait_for("the later VM is adopted", lambda: [cloud.run("pool", "adopt", f"late-{expected['late']['uuid'][:8]}")])
    same(expected["late"], describe_late(api), ("the adopted VM",))
    for name, disk in expected["roots"].items():
        same(
            disk,
            vms.describe_disk(wait_for(f"{name} is readable", lambda name=name: volumes.read(cloud, name))),
            (name, "root"),
        )
    wait_for("the checksums are converted", lambda: is_converted(cloud))
    same(
        sha(OLD), sha(volumes.read(cloud, "db", "--disk", "data", "--snapshot", "before")), ("the converted snapshot",)
    )
    cloud.shut_down()
    return "the newer replica wins over a restored store, damage is repaired, and a later VM is adopted"
