"""The commands that copy or read whole disks. The pool keeps two replicas, so most floors write two synced copies."""

import asyncio
from typing import Final

from bench.features.cases import Area, Reference, api, cli, prepare, shell, untimed, write
from bench.features.installed import FLOORS, LOG_IN, installed_cluster, write_disk
from bench.features.system import System


async def make_disk(system: System) -> None:
    await asyncio.to_thread(write_disk, system.directory / "disk.raw", int(system.values["size"]))


def _copies(name: str, command: str, *targets: str) -> Reference:
    files = " ".join(targets)
    return Reference(name, shell(f"for it in {files}; do {command} $$it; done; sync {files}; rm {files}"))


CP: Final = _copies("cp", "cp --reflink=never disk.raw", "a")
CP_TWICE: Final = _copies("cp twice", "cp --reflink=never disk.raw", "a", "b")
TO_QCOW2: Final = _copies("qemu-img", "qemu-img convert -O qcow2 disk.raw", "a")
_FROM_RAW: Final = _copies("qemu-img twice", "qemu-img convert -O raw disk.raw", "a", "b")
_FROM_QCOW2: Final = _copies("qemu-img twice", "qemu-img convert -O raw disk.qcow2", "a", "b")
_READ: Final = Reference("cksum of all copies", shell("cksum disk.raw disk.raw disk.raw disk.raw"))

AREA: Final = Area(
    installed_cluster,
    25,
    "MiB",
    (
        LOG_IN,
        prepare(make_disk),
        untimed(shell("qemu-img convert -O qcow2 disk.raw disk.qcow2")),
        write("100.conf", "memory: 64\ncores: 1\nostype: l26\nvirtio0: local:100/vm-100-disk-0.qcow2\n"),
        cli("image import disk.raw --as base --no-cloud-init", beside=_FROM_RAW),
        cli("vm create base source --memory 64MiB", beside=CP_TWICE),
        cli("pool scrub default", beside=_READ),
        cli("vm snapshot create source first", beside=CP_TWICE),
        cli("vm snapshot list source"),
        untimed(cli("vm stop source --force")),
        cli("vm snapshot rollback source first --yes", beside=CP_TWICE),
        cli("vm export-disk source out.qcow2 --snapshot first", beside=TO_QCOW2),
        api("GET /v1/vms/source/disks/root/content?snapshot=first", beside=CP),
        cli("vm snapshot delete source first --yes"),
        cli("vm clone source clone", beside=CP_TWICE),
        cli("vm disk replace source root --from-vm clone --from-disk root --no-undo --yes", beside=CP_TWICE),
        cli("image create golden --from-vm source --no-cloud-init", beside=CP_TWICE),
        cli("vm import 100.conf --as imported --disk virtio0=disk.qcow2", beside=_FROM_QCOW2),
        cli("vm move imported --pool second", beside=CP),
        cli("vm delete clone --yes"),
        cli("trash list", expect="clone"),
        cli("trash restore clone"),
        untimed(cli("vm delete clone --yes")),
        cli("trash purge clone --yes"),
        cli("image list", expect="golden"),
        cli("image set golden --shared"),
        cli("image delete golden --yes"),
    ),
    FLOORS,
)
