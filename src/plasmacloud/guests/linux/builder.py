"""Builds a guest's disk image: a master boot record, a partition with kernel and initrd, and an ext4 partition."""

import contextlib
import shutil
import sqlite3
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.guests.linux.boot_area import SECTOR_BYTES, make_boot_area
from plasmacloud.guests.linux.commands import run, unpacked_environment
from plasmacloud.guests.linux.initrd import find_file, make_initrd
from plasmacloud.guests.linux.packages import Packages
from plasmacloud.guests.linux.recipes import BOOT_OFFSET, DATA_BYTES, DATA_OFFSET, DATABASE_FILE, MEMORY_MIB, Recipe

DISK_FILE: Final = "disk.raw"
E2FSPROGS_DIRECTORY: Final = "e2fsprogs"
"""The unpacked package stays beside the image, so that disks can be inspected on a machine that lacks it."""

_GUEST_PACKAGES: Final = ("linux-image-cloud-amd64", "busybox-static")
_HOST_LIBRARIES: Final = ("libc6", "libgcc-s1")
"""Programs that run on this machine must use the C library that belongs to its dynamic loader."""
_RAW_DATA, _LINUX = 0xDA, 0x83
"""Partition types."""


def build(recipe: Recipe, work: Path, output: Path, progress: Callable[[str], None]) -> None:
    """Create `DISK_FILE` in the directory ``output``, with ``work`` as scratch space.

    Raises `ConfigError` and `OSError`.
    """
    guest, e2fsprogs = work / "guest", output / E2FSPROGS_DIRECTORY
    packages = Packages(work / "apt", progress)
    names = [*_GUEST_PACKAGES, *(program.partition("/")[0] for program in recipe.programs)]
    packages.download([*names, *(["e2fsprogs"] if recipe.schema else [])])
    progress("unpacking the packages")
    packages.unpack(names, guest)

    progress("writing the disk image")
    kernel = find_file(guest, ("boot", "usr/lib/modules/*"), "vmlinuz*").read_bytes()
    boot_code, boot_data = make_boot_area(
        recipe.loader, kernel, make_initrd(recipe, guest), " ".join(recipe.kernel_arguments), MEMORY_MIB << 20
    )
    if BOOT_OFFSET + len(boot_data) > DATA_OFFSET:
        raise ConfigError("the kernel and the initrd do not fit into the boot partition")
    table = _partition_entry(_RAW_DATA, BOOT_OFFSET, len(boot_data), active=True)
    if recipe.schema:
        table += _partition_entry(_LINUX, DATA_OFFSET, DATA_BYTES, active=False)
    with (output / DISK_FILE).open("wb") as disk:
        disk.write(boot_code.ljust(446, b"\0") + table.ljust(64, b"\0") + b"\x55\xaa")
        disk.seek(BOOT_OFFSET)
        disk.write(boot_data)
    if recipe.schema:
        packages.unpack(["e2fsprogs"], e2fsprogs, without=_HOST_LIBRARIES)
        shutil.rmtree(e2fsprogs / "usr/share", ignore_errors=True)
        copy_sparse(_data_partition(recipe, e2fsprogs, work), output / DISK_FILE, target_offset=DATA_OFFSET)


def _partition_entry(kind: int, offset: int, size_bytes: int, *, active: bool) -> bytes:
    return struct.pack("<B3xB3xII", 0x80 if active else 0, kind, offset // SECTOR_BYTES, size_bytes // SECTOR_BYTES)


def _data_partition(recipe: Recipe, e2fsprogs: Path, work: Path) -> Path:
    """Build the ext4 partition with the database in it, so that the guest fails if the database vanishes."""
    (work / "data").mkdir()
    with contextlib.closing(sqlite3.connect(work / "data" / DATABASE_FILE)) as database:
        database.executescript(recipe.schema)
    options: tuple[str, ...] = (
        "-t",
        "ext4",
        "-b",
        "4096",
        "-N",
        "64",
        "-m",
        "0",
        "-E",
        "lazy_itable_init=0,lazy_journal_init=0",
    )
    # Debian 13 enables the orphan file, whose "in use" flag a read-only e2fsck reports as an error after every crash.
    options += ("-O", "^orphan_file")
    environment = unpacked_environment(e2fsprogs) | {"MKE2FS_CONFIG": str(e2fsprogs / "etc/mke2fs.conf")}
    run(["mke2fs", "-q", *options, "-d", "data", "data.ext4", f"{DATA_BYTES >> 10}k"], cwd=work, env=environment)
    return work / "data.ext4"
