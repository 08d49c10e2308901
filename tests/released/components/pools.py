"""What the components from 0.6.0 on share: single storage servers, the identity of their files, and planned crashes."""

import os
import sys

from user_machine import wait_for

from . import drives
from .common import address

BLOCK = 1 << 12


def start(cloud, folder, prelude=None):
    """Start a storage server that scrubs only on request, and wait until it has registered."""
    at = address()
    words = ["pool", "serve", "--data-dir", folder, "--listen", at, "--scrub-interval", "0s"]
    server = patched(cloud, folder.name, prelude, *words) if prelude else cloud.service(folder.name, *words)
    wait_for(f"{folder.name} serves", lambda: any(each["address"] == at for each in listed(cloud)["servers"]), server)
    return server


def patched(cloud, label, prelude, *words):
    """Start `plasma` after some Python that stops it at a chosen step. Only `make` may do this."""
    program = f"{prelude}\nfrom plasmacloud.cli.main import main\nmain()"
    return cloud.start(label, [sys.executable, "-c", program, *map(str, words), "--endpoints", cloud.endpoint])


def listed(cloud):
    return next(iter(cloud.json("pool", "list")["pools"]), {"servers": [], "disks": {}})


def replicas(cloud, vm):
    return next((state for disk, state in listed(cloud)["disks"].items() if disk.rpartition("-")[0] == vm), {})


def wait_for_level(cloud):
    wait_for("the level rises", lambda: cloud.json("cluster", "level")["release"] == cloud.release)


def modification_times(cloud):
    files = [*cloud.data.glob("pool*/**/*.raw"), *cloud.data.glob("pool*/images/*")]
    return {str(file.relative_to(cloud.data)): file.stat().st_mtime_ns for file in sorted(files) if file.is_file()}


def put_back(cloud, times):
    """Make the unpacked files look as if they had never left their drive."""
    for name, modified_ns in times.items():
        os.utime(cloud.data / name, ns=(modified_ns, modified_ns))
    for log in cloud.data.glob("pool*/disks/*.changes"):
        drives.bind_to_inode(log, log.with_suffix(".raw"))


def damage(path, offset):
    """Change a few bytes as a failing drive would, which leaves the modification time alone."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset + 5)
        file.write(b"damage")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def zeroed(data, offset):
    return data[:offset] + bytes(BLOCK) + data[offset + BLOCK :]
