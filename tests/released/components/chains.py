"""An encrypted chain of three incremental backups of a VM with two volumes, of a bucket and of an image."""

import time

from user_machine import Wrong, wait_for

from . import catalog, vms, volumes
from .common import WITHIN, lines, same, sha

SOURCES = ("vms/erp", "buckets/photos", "images/default")
IMAGE = lines("image", 2 << 20)


def listed(cloud):
    return {of: cloud.json("backup", "list", cloud.data / "place", "--of", of) for of in SOURCES}


def start(cloud):
    cloud.store(cloud.folder / "store")
    vms.start_vms(cloud, [cloud.folder / "pool"], cloud.folder / "h1")
    s3 = catalog.start(cloud, cloud.folder / "objects")
    catalog.add_user(cloud)
    return s3, cloud.data / "place", ("--key-file", cloud.data / "backup.key")


def make(cloud):
    s3, place, key = start(cloud)
    cloud.run("backup", "key", key[1])
    cloud.run("image", "import", cloud.file("filled.raw", IMAGE), "--as", "filled", "--data-disk")
    vms.create(
        cloud, "ticker", "erp", "--disk", 0, "--disk", "2MiB,name=data,image=filled", "--network", "lan", "--stopped"
    )
    wait_for("a bucket is created", lambda: s3.do("PUT", "/photos"))
    data, objects, points = IMAGE, {}, []
    for number in (1, 2, 3):
        cloud.run("vm", "start", "erp", "--within", WITHIN)
        vms.boot(cloud, "erp", number)
        change = lines(f"change {number}", (4 - number) << 16)  # Each leaves a part of the one before.
        volumes.overwrite(cloud, "erp", "data", change)
        cloud.run("vm", "stop", "erp")
        data = change + data[len(change) :]
        for name in ("latest", f"day-{number}"):
            s3.do("PUT", f"/photos/{name}", body=change)
            objects[name] = sha(change)
        time.sleep(1)  # Backups are named after the second.
        cloud.run("backup", "run", place, "--machine", "n1", "--keep-monthly", 12, *key)
        points.append({"root": vms.describe_disk(volumes.read(cloud, "erp")), "data": sha(data)})
    found = listed(cloud)
    if found["vms/erp"][0]["read_bytes"] > len(IMAGE) // 2:
        raise Wrong("the last backup is not incremental")
    return {"listed": found, "points": points, "objects": objects, "nics": cloud.json("vm", "nic", "list", "erp")}


def check(cloud, expected):
    s3, place, key = start(cloud)
    key[1].chmod(0o600)
    same(expected["listed"], listed(cloud))
    for backup, point in zip(expected["listed"]["vms/erp"][::-1], expected["points"], strict=True):
        name = backup["name"]
        same(point["root"], vms.disk_of_backup(cloud, place, "erp", name, *key), (name, "root"))
        same(
            point["data"],
            vms.disk_of_backup(cloud, place, "erp", name, "--item", "data", *key)["sha256"],
            (name, "data"),
        )
    for of in SOURCES:
        cloud.run("backup", "verify", place, "--of", of, *key)
    cloud.run("backup", "restore-vm", place, "erp", "--start", *key)
    vms.goes_on(cloud, "erp", point["root"])
    cloud.run("vm", "stop", "erp")
    same(point["data"], sha(volumes.read(cloud, "erp", "--disk", "data")), ("the restored data volume",))
    same(expected["nics"], cloud.json("vm", "nic", "list", "erp"), ("the restored NIC",))
    cloud.run("backup", "restore-bucket", place, "photos", *key)
    same(expected["objects"], {name: sha(s3.do("GET", f"/photos/{name}")[1]) for name in expected["objects"]})
    cloud.shut_down()
    return "both volumes at three points in time; the VM and the bucket are restored into an empty cluster"
