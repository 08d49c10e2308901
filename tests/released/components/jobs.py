"""An encrypted destination with a job's backup, backups of two VMs of one name, and a bucket with all its versions."""

import time

from user_machine import Wrong, wait_for

from . import catalog, chains, vms, volumes
from .common import address, call, lines, pick, same, sha
from .objects import DOCUMENTS, objects_of

SOURCES = ("vms/erp", "buckets/photos")


def listed(cloud, of):
    return cloud.json("backup", "list", cloud.data / "place", *(["--of", of] if of else []))


def jobs(api):
    return [pick(job, "name", "id", "settings") for job in call("GET", f"{api}/v1/backup-jobs")]


def create_vm(cloud, content):
    vms.create(
        cloud, "ticker", "erp", "--disk", 0, "--disk", "1MiB,name=data", "--disk", "1MiB,name=scratch", "--tag", "prod"
    )
    vms.boot(cloud, "erp", 1)
    for volume in ("data", "scratch"):
        volumes.overwrite(cloud, "erp", volume, content)
    cloud.run("vm", "stop", "erp")
    return sha(content)


def make(cloud):
    s3, place, key = chains.start(cloud)
    cloud.run("backup", "key", key[1])
    wait_for("a bucket is created", lambda: s3.do("PUT", "/photos"))
    s3.do("PUT", "/photos/doc", body=b"from before versioning")
    s3.do("PUT", "/photos", {"versioning": ""}, DOCUMENTS["versions", "versioning"].encode())
    s3.do(
        "PUT", "/photos/doc", body=lines("second", 70_000), headers={"x-amz-tagging": "a=1", "x-amz-meta-author": "ann"}
    )
    wait_for(
        "an object is encrypted", lambda: s3.do("PUT", "/photos/hidden", body=b"behind a marker", headers=catalog.SSE)
    )
    s3.do("DELETE", "/photos/hidden")
    run = ("backup", "run", place, "--machine", "n1", "--vms", "erp", "--buckets", "photos", "--keep", 1, *key)
    first = create_vm(cloud, lines("the first VM", 1 << 20))
    cloud.run(*run)
    cloud.run("vm", "delete", "erp")
    second = create_vm(cloud, lines("the second VM", 1 << 20))
    server = cloud.service(
        "backup", "backup", "serve", "--to", place, "--store-only", "--machine", "n1", "--keep", 1, *key
    )
    api = cloud.api("jobs", "vm", "serve")
    job = {"at": "02:30", "tags": ["prod"], "exclude_disks": ["scratch"], "keep": 7, "keep_monthly": 12}
    wait_for("the job is accepted", lambda: call("PUT", f"{api}/v1/backup-jobs/nightly", job), server)
    call("POST", f"{api}/v1/backup-jobs/nightly/run")
    wait_for("the job has run", lambda: call("GET", f"{api}/v1/backup-jobs")[0]["finished_ns"], server)
    cloud.stop(server)
    time.sleep(1)  # Backups are named after the second.
    cloud.run(*run)
    contents = [[second, second], [second, sha(bytes(1 << 20))], [first, first]]
    same(len(contents), len(listed(cloud, "vms/erp")))
    return {
        "listed": {of: listed(cloud, of) for of in SOURCES},
        "contents": contents,
        "jobs": jobs(api),
        "objects": objects_of(s3, ["photos"]),
    }


def check(cloud, expected):
    place, key = cloud.data / "place", ("--key-file", cloud.data / "backup.key")
    key[1].chmod(0o600)
    store, peer = cloud.folder / "restored", address()
    cloud.run("backup", "restore-store", place, "--name", "n1", "--data-dir", store, "--listen-peer", peer, *key)
    cloud.store(store, peer=peer)
    same(expected["jobs"], jobs(cloud.api("api", "vm", "serve")), ("the jobs",))
    run, known = (
        ("backup", "run", place, "--store-only", "--no-trial", *key),
        {each["name"] for each in listed(cloud, "")},
    )
    if cloud.attempt(*run)[0] == 0:
        raise Wrong("the restored store is not silent")
    cloud.run("iam", "review", "--accept")
    cloud.run("backup", "resume", "--yes")
    cloud.run(*run)
    if (place / "clusters").exists() or not {each["name"] for each in listed(cloud, "")} - known:
        raise Wrong("the restored cluster does not continue its destination")
    cloud.run("backup", "prune", place)  # It keeps one backup of each series and of each VM, which is all three.
    same(expected["listed"], {of: listed(cloud, of) for of in SOURCES}, ("after pruning",))
    cloud.shut_down()

    cloud.store(cloud.folder / "store")
    s3 = catalog.start(cloud, cloud.folder / "objects")
    catalog.add_user(cloud)
    for backup, contents in zip(expected["listed"]["vms/erp"], expected["contents"], strict=True):
        for disk, digest in zip(("data", "scratch"), contents, strict=True):
            if disk not in backup["excluded"]:
                same(
                    digest,
                    vms.disk_of_backup(cloud, place, "erp", backup["name"], "--item", disk, *key)["sha256"],
                    (backup["name"], disk),
                )
    wait_for("the bucket is restored", lambda: [cloud.run("backup", "restore-bucket", place, "photos", *key)])
    same(expected["objects"], objects_of(s3, ["photos"]), ("the restored versions",))
    return "a job and its backup, two VMs of one name, and all object versions"
