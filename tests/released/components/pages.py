"""VM backups with a page for each region, at a destination whose key is only in the store.

There is a chain of two backups, a first backup that was interrupted, a backup that lacks a bad block, and a job that
selects a VM by name. The destination's path is part of its record, so a link with a fixed name leads to it.
"""

import subprocess
import time

from user_machine import OPEN_S, Wrong, wait_for

from plasmacloud.vmc.qemu_programs import find_qemu

from . import pools, vms, volumes
from .common import WITHIN, call, lines, pick, same, sha, without
from .destinations import LINK, linked

PLACE, REGION, PIECE = LINK / "nas", 64 << 20, 1 << 17
SIZE = 2 * REGION + PIECE
FIRST = {offset: lines(f"at {offset}", PIECE) for offset in (0, REGION - PIECE // 2, 2 * REGION)}
SECOND = {2 * REGION: lines("second backup", PIECE // 2)}
LATER = {0: lines("after the upgrade", PIECE // 2)}
SMALL, BAD_AT = lines("small", 1 << 20), 3 * pools.BLOCK
CRASHES_AFTER_A_REGION = """
import os
from plasmacloud.backup.chunks import writer
write = writer.write_progress
async def crash(blobs, name, key, state, replaced):
    state = await write(blobs, name, key, state, replaced)
    if "data" in state.files and state.files["data"].paging.saved_bytes:
        os._exit(9)
    return state
writer.write_progress = crash
"""


def digest(*changes):
    disk = bytearray(SIZE)
    for offset, data in (each for change in changes for each in change.items()):
        disk[offset : offset + len(data)] = data
    return sha(disk)


def write(cloud, vm, change):
    export, qemu = cloud.json("vm", "show", vm)["export"], find_qemu()
    for offset, data in change.items():
        command = f"write -s {cloud.file('written.raw', data)} {offset} {len(data)}"
        subprocess.run(
            [
                qemu.img.with_name("qemu-io"),
                "-f",
                "raw",
                "-c",
                command,
                f"nbd://{export['address']}/{export['name']}.data",
            ],
            env=qemu.full_environment(),
            check=True,
            timeout=OPEN_S,
            capture_output=True,
        )


def start(cloud):
    cloud.store()
    pools.start(cloud, cloud.data / "pool")
    return vms.start_vms(cloud, [], cloud.folder / "h1")


def look(cloud, api):
    return {
        "destinations": [
            pick(each, "name", "id", "encrypted") for each in cloud.json("--api", api, "backup", "destination", "list")
        ],
        "backups": {
            name: without(cloud.json("--api", api, "vm", "backup", "list", name), "place")
            for name in ("db", "big", "lost")
        },
        "jobs": [pick(job, "name", "id", "settings") for job in call("GET", f"{api}/v1/backup-jobs")],
    }


def restored(cloud, api, vm, backup, target):
    cloud.run("--api", api, "vm", "backup", "restore", vm, backup, "--as", target)
    return sha(wait_for(f"{target} is readable", lambda: volumes.read(cloud, target, "--disk", "data")))


def make(cloud):
    with linked(cloud):
        api, key = start(cloud), cloud.folder / "backup.key"
        pools.wait_for_level(cloud)
        cloud.run("backup", "key", key)
        cloud.run("--api", api, "backup", "destination", "create", "default", PLACE, "--key-file", key)
        for name, size, change in (("db", SIZE, FIRST), ("big", SIZE, FIRST), ("lost", len(SMALL), {0: SMALL})):
            vms.create(cloud, "ticker", name, "--disk", 0, "--disk", f"{size}B,name=data")
            vms.boot(cloud, name, 1)
            write(cloud, name, change)
        cloud.run("--api", api, "vm", "backup", "create", "db")
        write(cloud, "db", SECOND)
        cloud.run("vm", "stop", "db", "big", "lost")
        time.sleep(1)  # Backups are named after the second.
        cloud.run("--api", api, "vm", "backup", "create", "db")
        pools.damage(next(cloud.data.glob("pool/disks/lost-*@data.raw")), BAD_AT)
        cloud.run("--api", api, "vm", "backup", "create", "lost", codes=(7,))
        crashing = pools.patched(
            cloud,
            "backup",
            CRASHES_AFTER_A_REGION,
            "backup",
            "run",
            PLACE,
            "--vms",
            "big",
            "--key-file",
            key,
            "--no-trial",
        )
        same(9, crashing.wait(), ("the interrupted backup",))
        cloud.started.remove(crashing)
        wait_for(
            "the job is accepted",
            lambda: [cloud.run("--api", api, "backup", "job", "set", "books", "--at", "*-*-15 03:00", "--vm", "db")],
        )
        seen = look(cloud, api)
        same(
            {"db": 2, "big": 0, "lost": 1}, {name: len(found) for name, found in seen["backups"].items()}, ("backups",)
        )
        cloud.shut_down()
    return {"seen": seen, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    with linked(cloud):
        api = start(cloud)
        same(expected["seen"], look(cloud, api))
        newer, older = (each["name"] for each in expected["seen"]["backups"]["db"])
        same(digest(FIRST), restored(cloud, api, "db", older, "first"), ("the first backup",))
        same(digest(FIRST, SECOND), restored(cloud, api, "db", newer, "second"), ("the second backup",))

        cloud.run("vm", "start", "db", "--within", WITHIN)
        write(cloud, "db", LATER)
        for name, content, most_bytes in (
            ("db", digest(FIRST, SECOND, LATER), PIECE),
            ("big", digest(FIRST), 2 * PIECE),
        ):
            made = cloud.json("--api", api, "vm", "backup", "create", name)["name"]
            same(content, restored(cloud, api, name, made, f"{name}-again"), (name, "a new backup"))
            read_bytes = cloud.json("backup", "list", PLACE, "--of", f"vms/{name}")[0]["read_bytes"]
            if read_bytes > most_bytes + (1 << 16):  # The root disk has up to 64 KiB of data.
                raise Wrong(
                    f"the new backup of {name} has read {read_bytes} bytes, so it has not continued the stored one"
                )

        (incomplete,) = (each["name"] for each in expected["seen"]["backups"]["lost"])
        if cloud.attempt("--api", api, "vm", "backup", "restore", "lost", incomplete, "--as", "holed")[0] == 0:
            raise Wrong("a backup that lacks a block is restored without an error")
        cloud.shut_down()
    return "two points of a chain are restored with the stored key; the chain and an interrupted first backup continue"
