"""What the Linux guests consist of: packages, kernel modules, kernel command line, init script and disk layout."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests.linux import data_volume

IMAGE: Final = "linux"
"""The name of the built-in image."""
MEMORY_MIB: Final = 128
"""The memory that the guest needs."""
SERVICE_PORT: Final = 7000
"""The TCP port on which the reference workload answers."""
SAMPLE_MIB: Final = 64
SAMPLE_COMMITS: Final = 200
"""What the reference workload writes when ``measure`` is typed on its console."""

BOOT_OFFSET: Final = 1 << 20
"""Where the partition with the kernel and the initrd begins, as in ``loader.s``. The guest never writes to it."""
DATA_OFFSET: Final = 32 << 20
"""Where the ext4 partition begins."""
DATA_BYTES: Final = 96 << 20

DATABASE_FILE: Final = "ledger.db"
SCHEMA: Final = """
PRAGMA journal_mode = WAL;
CREATE TABLE boots (number INTEGER PRIMARY KEY);
CREATE TABLE transactions (number INTEGER PRIMARY KEY, boot INTEGER NOT NULL, payload TEXT NOT NULL);
"""
PAYLOAD_SQL: Final = (
    "printf('%016x%016x%016x', number * 2654435761 % 4294967291 * 2147483629, number, "
    "number * 40503 % 2147483647 * 4294967279)"
)
"""The payload of a transaction as an SQL expression of its ``number``."""

_SKIPPED_INITCALLS: Final = (
    "tracer_init_tracefs",
    "trace_eval_init",
    "slab_sysfs_init",
    "ftrace_check_for_weak_functions",
    "load_system_certificate_list",
)
_KERNEL_ARGUMENTS: Final = (
    "console=ttyS0,115200",
    "quiet",
    "edd=off",  # The kernel need not ask the BIOS about disks.
    # A busy or paused host must not look like broken hardware to the guest.
    "no_timer_check",
    "tsc=unstable",  # A busy host can make the kernel miscalibrate the TSC many times over, so it is not the clock.
    "nowatchdog",
    "rcupdate.rcu_cpu_stall_suppress=1",
    # The rest saves boot time under emulation. The guest runs nothing but its own script.
    "cryptomgr.notests",
    "audit=0",
    "nokaslr",
    "init_on_alloc=0",
    "mitigations=off",
    f"initcall_blacklist={','.join(_SKIPPED_INITCALLS)}",
)


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that determines an image, apart from the versions of Debian's packages. It is the cache key."""

    name: str
    init: str
    """The script that runs as process 1. It finds the kernel modules in ``/modules``, named in loading order."""
    modules: tuple[str, ...]
    optional_modules: tuple[str, ...] = ()
    """Modules that the script loads only when it needs them, from ``/optional-modules``."""
    programs: tuple[str, ...] = ()
    """Programs that go into the initrd with their libraries, as ``PACKAGE/PROGRAM`` or as the name of both."""
    schema: str = ""
    """The SQL that creates the database on the ext4 partition. Without it, the disk has no such partition."""
    kernel_arguments: tuple[str, ...] = _KERNEL_ARGUMENTS
    loader: bytes = Path(__file__).with_name("loader.bin").read_bytes()
    layout: tuple[int, ...] = (BOOT_OFFSET, DATA_OFFSET, DATA_BYTES)
    revision: int = 2
    """Raise this number when a change to the builder must replace cached images."""


def _script(name: str, **values: object) -> str:
    """Return a script with each ``@KEY@`` replaced by its value."""
    text = Path(__file__).with_name(name).read_text()
    for key, value in values.items():
        text = text.replace(f"@{key}@", str(value))
    return text


_REFERENCE_WORKLOAD: Final = _script(
    "reference_workload.sh",
    COLD_EXTENTS=data_volume.COLD_EXTENTS,
    COLD_EXTENT_BYTES=data_volume.COLD_EXTENT_BYTES,
    COLD_STRIDE_BYTES_PER_SECTOR=data_volume.COLD_STRIDE_BYTES * 512 // data_volume.VOLUME_BYTES,
    SAMPLE_MIB=SAMPLE_MIB,
    SAMPLE_COMMITS=SAMPLE_COMMITS,
    RINGS=" ".join(f"{ring.offset} {ring.block_bytes} {ring.slots} {ring.period}" for ring in data_volume.RINGS),
    SERVICE_PORT=SERVICE_PORT,
)
DATABASE_GUEST: Final = Recipe(
    name=IMAGE,
    init=_script(
        "database_init.sh",
        PAYLOAD=PAYLOAD_SQL,
        DATABASE=DATABASE_FILE,
        VOLUME_NAME=data_volume.VOLUME_NAME,
        REFERENCE_WORKLOAD=_REFERENCE_WORKLOAD,
    ),
    modules=("virtio_pci", "virtio_blk", "evdev", "button"),
    optional_modules=("virtio_net",),
    programs=("sqlite3",),
    schema=SCHEMA,
)
NETWORK_GUEST: Final = Recipe(
    name="linux-network", init=_script("network_init.sh"), modules=("virtio_pci", "virtio_net")
)
LOAD_GUEST: Final = Recipe(
    name="linux-load",
    init=_script("load_init.sh", DATABASE=DATABASE_FILE),
    modules=("virtio_pci", "virtio_blk"),
    programs=("sqlite3",),
    schema=SCHEMA,
)
"""Commits without a pause. With a further disk named ``spin`` or ``write``, it loads its CPUs or that disk instead."""
