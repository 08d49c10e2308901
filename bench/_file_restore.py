"""The cost of fetching one file from the backup of a running Linux guest, for disks of several sizes.

The guest is a libguestfs appliance on a disk of a real storage server. It syncs only that file, and still has its file
systems mounted during the backup, so the file's metadata is only in their journals. It needs `libguestfs-xfs`.
"""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple
from unittest import mock

from bench._disk_servers import Pool
from bench._filled_disk import MIB, measure
from bench.harness import BenchError
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.encryption import make_key, read_key
from plasmacloud.backup.files.appliance_image import ensure_appliance
from plasmacloud.backup.files.browser import browsing
from plasmacloud.backup.files.libguestfs import Guestfs
from plasmacloud.backup.files.streams import as_content
from plasmacloud.backup.plasma_command import PLASMA
from plasmacloud.vmc.model.storage_records import Export

FILE_BYTES: Final = MIB
_FILE_SYSTEMS: Final = {b"root.part1": "ext4", b"lvm.vg.data": "XFS on LVM"}
_FILLER_MIB: Final = 10
_GUEST: Final = """
set -e
disk=$(readlink -f /dev/disk/by-path/*-scsi-0:0:0:0); source=$(readlink -f /dev/disk/by-path/*-scsi-0:0:1:0)
printf ',{half_mib}MiB\\n,\\n' | sfdisk -q --label gpt $disk; udevadm settle
mkfs.ext4 -q -E nodiscard,lazy_journal_init=1 "$disk"1
vgcreate -q vg "$disk"2; lvcreate -q -n data -l 100%FREE vg
mkfs.xfs -q -K -l size=64m /dev/vg/data
mkdir /a /b; mount -o noinit_itable "$disk"1 /a; mount /dev/vg/data /b
for top in /a /b; do
  mkdir -p $top/home $top/data
  for n in $(seq {fillers}); do dd if=$source of=$top/data/$n bs=1M count={filler_mib} status=none; done
done
sync
for top in /a /b; do dd if=$source of=$top/home/report bs=1M skip={filler_mib} conv=fsync status=none; done
"""


class Figures(NamedTuple):
    """``read_bytes`` is all that came from the chunks, from the boot until both files had been fetched."""

    first_s: float
    slowest_further_s: float
    read_bytes: int
    cpu_s: float
    accelerator: str


def show_file_restores(parent: Path | None, size_mib: int) -> None:
    """Fetch from a tenth of ``size_mib``, from all of it, and from a tenth on a disk of 4 TiB."""
    for data_mib, disk_mib in (size_mib // 10, size_mib + 1024), (size_mib, size_mib + 1024), (size_mib // 10, 4 << 20):
        it = measure_file_restore(parent, data_mib, disk_mib)
        print(
            f"file restore from {data_mib} MiB on a disk of {disk_mib} MiB: {it.read_bytes / MIB:.1f} MiB read, first "
            f"listing after {it.first_s:.1f} s, further ones within {it.slowest_further_s:.2f} s; "
            f"{it.cpu_s:.1f} s of CPU time with {it.accelerator}",
            flush=True,
        )


def measure_file_restore(parent: Path | None, data_mib: int, disk_mib: int) -> Figures:
    """Raises `BenchError` unless the file returns identical from ext4, and from XFS on LVM."""
    with tempfile.TemporaryDirectory(dir=parent) as name:
        directory, content = Path(name), os.urandom(FILE_BYTES)
        (source := directory / "source").write_bytes(os.urandom(_FILLER_MIB * MIB) + content)
        make_key(key := directory / "key")
        script = _GUEST.format(half_mib=disk_mib // 2, fillers=data_mib // _FILLER_MIB // 2, filler_mib=_FILLER_MIB)
        with (
            Pool(directory, 1, "--overcommit", "100000").running() as pool,
            _running_guest(pool.create("disk", disk_mib * MIB), source, script),
        ):
            options = ("--vms", "disk", "--key-file", key, "--endpoints", pool.endpoint)
            measure(*PLASMA, "backup", "run", directory / "backups", *options)
        return asyncio.run(_fetch(FolderDestination(directory / "backups"), read_key(key), content))


@contextlib.contextmanager
def _running_guest(export: Export, source: Path, script: str) -> Iterator[None]:
    image, guest = asyncio.run(ensure_appliance()), Guestfs()
    guest.run("set_path", bytes(image.directory))
    guest.run("set_backend", b"direct")
    guest.run("set_autosync", 0)
    guest.run("set_append", b"mitigations=off sysctl.vm.dirty_writeback_centisecs=0")
    if image.accelerator != "kvm":
        guest.run("set_backend_setting", b"force_tcg", b"1")
    guest.add_drive(export.name.encode(), export.address.encode(), overlay=False)
    guest.run("add_drive_ro", bytes(source))
    try:
        guest.run("launch")
        guest.string("debug", b"sh", [script.encode()])
        yield
    finally:
        guest.run("shutdown")


async def _fetch(home: FolderDestination, key: bytes, content: bytes) -> Figures:
    sizes, read, further = list[int](), FolderBlobs.read, list[float]()

    async def counted(blobs: FolderBlobs, name: str, span: tuple[int, int] | None = None) -> bytes | None:
        sizes.append(len((data := await read(blobs, name, span)) or b""))
        return data

    accelerator, place = (await ensure_appliance()).accelerator, home.below("vms/disk")
    (backup,) = await place.backups()
    began_s = time.monotonic()
    with mock.patch.object(FolderBlobs, "read", counted):
        async with browsing(place, backup, key, "vms/disk") as browser:
            await browser.listing([])
            first_s = time.monotonic() - began_s
            for top, kind in _FILE_SYSTEMS.items():
                for path in [top], [top, b"home"]:
                    began_s = time.monotonic()
                    await browser.listing(path)
                    further.append(time.monotonic() - began_s)
                if b"".join([it async for it in as_content(browser.fetch([top, b"home", b"report"]))]) != content:
                    raise BenchError(f"the file from {kind} differs from the one that the guest had synced")
            cpu_s = _cpu_of_descendants(os.getpid())
    return Figures(first_s, max(further), sum(sizes), cpu_s, accelerator)


def _cpu_of_descendants(parent: int) -> float:
    children = [int(it) for file in Path(f"/proc/{parent}/task").glob("*/children") for it in file.read_text().split()]
    ticks = [Path(f"/proc/{it}/stat").read_text().rpartition(")")[2].split()[11:15] for it in children]
    return sum(int(it) for each in ticks for it in each) / os.sysconf("SC_CLK_TCK") + sum(
        map(_cpu_of_descendants, children)
    )
