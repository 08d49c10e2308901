"""A guest that is installed from an ISO file, boots only with UEFI, and counts on all its disks.

Started from the CD, `PROGRAM` (source: ``uefi_ticker.s``) copies its EFI system partition to the first disk, writes a
partition table, and reboots. Started from a disk, it writes up to 20 ticks a second to each disk that it found at boot,
in the format of `ticker`, and also to the disk's last sector. It obeys the power button, and flushes each tick before
it prints it::

    installing
    installed
    disk 00004000 00000000      for each disk: its sectors, and the newest tick that it has
    boot 00000001
    tick 00000001
"""

import io
import re
import struct
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests.ticker import SECTOR_BYTES

PROGRAM: Final = Path(__file__).with_name("uefi_ticker.bin").read_bytes()
MEMORY_MIB: Final = 256
DISK_BYTES: Final = 2 << 20
"""The least size of a disk."""

_PARTITION_SECTORS: Final = 128
_DIRECTORY: Final = 0x10
_LAST_CLUSTER: Final = 0xFFF
_LINE: Final = re.compile(rb"^(disk|boot|tick) ([0-9A-F]{8})(?: ([0-9A-F]{8}))?\r?\n", re.MULTILINE)


class Line(msgspec.Struct, frozen=True):
    """A line of the installed guest. ``number`` is that of the boot, or of the tick that was found or written."""

    kind: str  # disk, boot or tick
    number: int
    size_bytes: int = 0  # of a disk


def parse_console(data: bytes) -> list[Line]:
    """Return the complete lines of the installed guest in a console log."""
    return [
        Line(kind.decode(), int(second, 16), int(first, 16) * SECTOR_BYTES)
        if second
        else Line(kind.decode(), int(first, 16))
        for kind, first, second in _LINE.findall(data)
    ]


def installer_iso() -> bytes:
    """Return an ISO file whose only El Torito entry is the EFI system partition."""
    import pycdlib

    partition, written = _system_partition(), io.BytesIO()
    iso = pycdlib.PyCdlib()
    iso.new(vol_ident="UEFI_TICKER")
    iso.add_fp(io.BytesIO(partition), len(partition), "/EFI.IMG;1")
    iso.add_eltorito("/EFI.IMG;1", boot_load_size=_PARTITION_SECTORS, platform_id=0xEF, efi=True)
    iso.write_fp(written)
    iso.close()
    return written.getvalue()


def installed_disk() -> bytes:
    """Return the disk that an installation leaves."""
    table = bytes(450) + struct.pack("<III", 0xEF, 2048, _PARTITION_SECTORS).ljust(60, b"\0") + b"\x55\xaa"
    return (table.ljust(2048 * SECTOR_BYTES, b"\0") + _system_partition()).ljust(DISK_BYTES, b"\0")


def _system_partition() -> bytes:
    """Return a FAT12 file system with the file EFI/BOOT/BOOTX64.EFI, and one sector per cluster and directory."""
    parameters = struct.pack("<HBHBHHBHHHII", SECTOR_BYTES, 1, 1, 1, 16, _PARTITION_SECTORS, 0xF8, 1, 1, 1, 0, 0)
    boot_sector = b"\xeb\x3c\x90PLASMA  " + parameters + b"\x80\0\x29\0\0\0\0NO NAME    FAT12   "
    end = 4 + len(PROGRAM) // SECTOR_BYTES
    clusters = [0xFF8, _LAST_CLUSTER, _LAST_CLUSTER, _LAST_CLUSTER, *range(5, end), _LAST_CLUSTER]
    table = sum(cluster << 12 * index for index, cluster in enumerate(clusters)).to_bytes(SECTOR_BYTES, "little")
    sectors = [
        boot_sector.ljust(SECTOR_BYTES - 2, b"\0") + b"\x55\xaa",
        table,
        _entry("EFI", 2),
        _entry(".", 2) + _entry("..", 0) + _entry("BOOT", 3),
        _entry(".", 3) + _entry("..", 2) + _entry("BOOTX64 EFI", 4, len(PROGRAM)),
    ]
    data = b"".join(sector.ljust(SECTOR_BYTES, b"\0") for sector in sectors) + PROGRAM
    return data.ljust(_PARTITION_SECTORS * SECTOR_BYTES, b"\0")


def _entry(name: str, cluster: int, size_bytes: int = 0) -> bytes:
    """Return the directory entry of a file, or without a size, of a directory."""
    return struct.pack("<11sB14xHI", name.ljust(11).encode(), 0 if size_bytes else _DIRECTORY, cluster, size_bytes)
