"""Two backup destinations, their catalogue, a job in a time zone, and backups of a renamed and a deleted VM.

The records name the destinations by their absolute paths, so a link with a fixed name leads to the archive's folder.
"""

import contextlib
import fcntl
import os
from pathlib import Path

from user_machine import OPEN_S, Wrong, wait_for

from . import vms, volumes
from .common import call, lines, pick, same, sha, without

LINK = Path("/tmp/plasma-released-backups")
KEY = LINK / "backup.key"
JOB = [
    "--at",
    "mon..fri 02:30",
    "--time-zone",
    "Europe/Berlin",
    "--tag",
    "prod",
    "--destination",
    "offsite",
    "--keep",
    7,
]


@contextlib.contextmanager
def linked(cloud):
    parent = os.open(LINK.parent, os.O_RDONLY)
    try:
        wait_for(
            "another run ends", lambda: fcntl.flock(parent, fcntl.LOCK_EX | fcntl.LOCK_NB) or True, seconds=4 * OPEN_S
        )
        LINK.unlink(missing_ok=True)
        LINK.symlink_to(cloud.data)
        yield
        LINK.unlink()
    finally:
        os.close(parent)


def content(name):
    return lines(name, 1 << 20)


def look(cloud, api):
    def ask(*words):
        return cloud.json("--api", api, *words)

    places = [
        {**pick(each, "name", "id", "encrypted"), "place": Path(each["place"]).name}
        for each in ask("backup", "destination", "list")
    ]
    return {
        "destinations": sorted(places, key=lambda each: each["name"]),
        "catalogue": ask("backup", "catalog"),
        "backups": {name: without(ask("vm", "backup", "list", name), "place") for name in ("books", "gone")},
        "jobs": [pick(job, "name", "id", "settings") for job in call("GET", f"{api}/v1/backup-jobs")],
    }


def make(cloud):
    with linked(cloud):
        cloud.store()
        api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")
        cloud.run("backup", "key", KEY)
        for name, tag in (("erp", "prod"), ("gone", "test")):
            vms.create(cloud, "ticker", name, "--disk", 0, "--disk", "1MiB,name=data", "--tag", tag)
            vms.boot(cloud, name, 1)
            volumes.overwrite(cloud, name, "data", content(name))
            cloud.run("vm", "stop", name)
        flags = [
            "--to",
            LINK / "nas",
            "--destination",
            f"offsite={LINK / 'offsite'}",
            "--key-file",
            KEY,
            "--machine",
            "n1",
        ]
        server = cloud.service("backup", "backup", "serve", *flags, "--every", "24h")
        wait_for("both VMs have a backup", lambda: len(cloud.json("--api", api, "backup", "catalog")) >= 2, server)
        wait_for("the job is accepted", lambda: [cloud.run("backup", "job", "set", "shop", *JOB)], server)
        call("POST", f"{api}/v1/backup-jobs/shop/run")
        wait_for(
            "all jobs have run", lambda: all(job["finished_ns"] for job in call("GET", f"{api}/v1/backup-jobs")), server
        )
        cloud.stop(server)
        cloud.run("vm", "rename", "erp", "books")
        cloud.run("vm", "delete", "gone")
        seen = look(cloud, api)
        same({"books": 2, "gone": 1}, {name: len(found) for name, found in seen["backups"].items()}, ("backups",))
        cloud.shut_down()
    return {"seen": seen}


def check(cloud, expected):
    with linked(cloud):
        KEY.chmod(0o600)
        cloud.store()
        api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")  # No server is told of a destination.
        same(expected["seen"], look(cloud, api))
        for name in ("default", "offsite"):
            cloud.run("--api", api, "backup", "destination", "rescan", name)
        same(expected["seen"], look(cloud, api), ("after a rescan",))
        for name, source, flags in (
            ("gone", "gone", ()),
            ("books", "erp", ("--as", "copy", "--destination", "offsite")),
        ):
            cloud.run("--api", api, "vm", "backup", "restore", name, *flags)
            target = flags[1] if flags else name
            data = wait_for(
                f"{target} is readable", lambda target=target: volumes.read(cloud, target, "--disk", "data")
            )
            same(sha(content(source)), sha(data), (target, "the restored volume"))
        if not cloud.json("--api", api, "vm", "backup", "create", "books")["verified"]:
            raise Wrong("a new backup at the stored destination is not verified")
        cloud.shut_down()
    return "two destinations, the catalogue and a job's time zone; a deleted and a renamed VM are restored through them"
