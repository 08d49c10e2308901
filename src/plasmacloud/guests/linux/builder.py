"""Builds a guest's disk image: a master boot record, a FAT partition with SYSLINUX, and an ext4 partition."""

import contextlib
import shutil
import sqlite3
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.sparse_files import copy_sparse
from plasmacloud.guests.linux.commands import run, unpacked_environment
from plasmacloud.guests.linux.initrd import find_file, make_initrd
from plasmacloud.guests.linux.packages import Packages
from plasmacloud.guests.linux.recipes import BOOT_OFFSET, DATA_BYTES, DATA_OFFSET, DATABASE_FILE, Recipe

DISK_FILE: Final = "disk.raw"
E2FSPROGS_DIRECTORY: Final = "e2fsprogs"
"""The unpacked package stays beside the image, so that disks can be inspected on a machine that lacks it."""

_GUEST_PACKAGES: Final = ("linux-image-cloud-amd64", "busybox-static")
_BOOT_PACKAGES: Final = ("syslinux", "mtools")
_HOST_LIBRARIES: Final = ("libc6", "libgcc-s1")
"""Programs that run on this machine must use the C library that belongs to its dynamic loader."""
_SECTOR_BYTES: Final = 512
_FAT16, _LINUX = 0x0E, 0x83


def build(recipe: Recipe, work: Path, output: Path, progress: Callable[[str], None]) -> None:
    """Create `DISK_FILE` in the directory ``output``, with ``work`` as scratch space.

    Raises `ConfigError` and `OSError`.
    """
    guest, tools, e2fsprogs = work / "guest", work / "tools", output / E2FSPROGS_DIRECTORY
    packages = Packages(work / "apt", progress)
    packages.download([*_GUEST_PACKAGES, *recipe.programs, *_BOOT_PACKAGES, *(["e2fsprogs"] if recipe.schema else [])])
    progress("unpacking the packages")
    packages.unpack([*_GUEST_PACKAGES, *recipe.programs], guest)
    packages.unpack(_BOOT_PACKAGES, tools, without=_HOST_LIBRARIES)

    progress("writing the disk image")
    partitions = [(_FAT16, BOOT_OFFSET, _boot_partition(recipe, guest, tools, work))]
    if recipe.schema:
        packages.unpack(["e2fsprogs"], e2fsprogs, without=_HOST_LIBRARIES)
        shutil.rmtree(e2fsprogs / "usr/share", ignore_errors=True)
        partitions.append((_LINUX, DATA_OFFSET, _data_partition(recipe, e2fsprogs, work)))

    disk = output / DISK_FILE
    table = b"".join(
        struct.pack(
            "<B3xB3xII",
            0x80 if kind == _FAT16 else 0,
            kind,
            offset // _SECTOR_BYTES,
            path.stat().st_size // _SECTOR_BYTES,
        )
        for kind, offset, path in partitions
    )
    boot_code = find_file(tools, ["usr/lib/SYSLINUX"], "mbr.bin").read_bytes()
    disk.write_bytes(boot_code.ljust(446, b"\0") + table.ljust(64, b"\0") + b"\x55\xaa")
    for _, offset, path in partitions:
        copy_sparse(path, disk, target_offset=offset)


def _boot_partition(recipe: Recipe, guest: Path, tools: Path, work: Path) -> Path:
    shutil.copyfile(find_file(guest, ("boot", "usr/lib/modules/*"), "vmlinuz*"), work / "linux")
    (work / "initrd").write_bytes(make_initrd(recipe, guest))
    (work / "syslinux.cfg").write_text(f"DEFAULT linux initrd=initrd {' '.join(recipe.kernel_arguments)}\n")
    cylinders = (DATA_OFFSET - BOOT_OFFSET) >> 20  # 64 heads with 32 sectors each make one MiB.
    geometry = ("-t", str(cylinders), "-h", "64", "-s", "32", "-H", str(BOOT_OFFSET // _SECTOR_BYTES))
    environment = unpacked_environment(tools) | {"TMPDIR": str(work)}
    run(["mformat", "-C", "-i", "boot.fat", *geometry, "::"], cwd=work, env=environment)
    run(["mcopy", "-i", "boot.fat", "linux", "initrd", "syslinux.cfg", "::"], cwd=work, env=environment)
    run(["syslinux", "boot.fat"], cwd=work, env=environment)
    return work / "boot.fat"


def _data_partition(recipe: Recipe, e2fsprogs: Path, work: Path) -> Path:
    """The database is created here, so that the guest fails if it has vanished instead of starting a new one."""
    (work / "data").mkdir()
    with contextlib.closing(sqlite3.connect(work / "data" / DATABASE_FILE)) as database:
        database.executescript(recipe.schema)
    options = ("-t", "ext4", "-b", "4096", "-N", "64", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0")
    environment = unpacked_environment(e2fsprogs) | {"MKE2FS_CONFIG": str(e2fsprogs / "etc/mke2fs.conf")}
    run(["mke2fs", "-q", *options, "-d", "data", "data.ext4", f"{DATA_BYTES >> 10}k"], cwd=work, env=environment)
    return work / "data.ext4"
