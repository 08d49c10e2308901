"""The scribe: a cheap guest whose disks record their own history. Its source is ``scribe.s``.

From sector 1 on, each disk holds an append-only log. A record is one sector with the ID of the boot that wrote it, its
position and the number of the disk. The sequence of these IDs determines every byte of the disk, and one state of a
disk precedes another exactly if its log is a prefix of the other's.
"""

import hashlib
import re
import struct
from pathlib import Path
from typing import Final, NamedTuple

SECTOR_BYTES: Final = 512
LOG_BYTES: Final = 4096 * SECTOR_BYTES
COLD_BYTES: Final = 1 << 20
"""The size of the data behind the root disk's log. It never changes, so only a full copy of the disk sends it."""
BOOT_SECTOR: Final = Path(__file__).with_name("scribe.bin").read_bytes()
SLOW_BOOT_SECTOR: Final = BOOT_SECTOR.replace(b"\xb9\x09\x00", b"\xb9\x24\x00")
"""A scribe that writes every two seconds, for long runs. The changed instruction is ``mov cx, TICKS_PER_WRITE``."""
SHUTDOWN_LINE: Final = b"!\n"
"""What the guest prints when it shuts down."""
_RECORD: Final = struct.Struct("<IHH")
_REPORT: Final = struct.Struct("<IHHIHI")
_LINE: Final = re.compile(rb"=([0-9A-F]{%d})\n" % (2 * _REPORT.size))

Log = tuple[int, ...]
"""The ID of the boot that wrote each record."""


class Report(NamedTuple):
    """A line of the console: the log has ``length`` acknowledged records, and the last was read as ``last_writer``'s.

    At its start, the boot found ``first_length`` records, of which ``previous_writer`` had written the last.
    """

    boot: int
    length: int
    drive: int
    last_writer: int
    first_length: int
    previous_writer: int


def read_reports(console: bytes) -> list[Report]:
    """Return the complete reports in a console log."""
    return [Report(*_REPORT.unpack(bytes.fromhex(line.decode()))) for line in _LINE.findall(console)]


def implied_reports(content: bytes) -> list[Report]:
    """Return the last report that each boot on a disk is known to have made.

    A boot writes a record only after the previous one was acknowledged. Its last record may still be in flight.
    """
    reports: dict[int, Report] = {}
    first_length = previous_writer = last_writer = 0
    for length in range(min(len(content), LOG_BYTES) // SECTOR_BYTES - 1):
        boot, position, drive = _RECORD.unpack_from(content, (length + 1) * SECTOR_BYTES)
        if not boot or position != length + 1:
            break
        if boot != last_writer:
            first_length, previous_writer = length, last_writer
        reports[boot] = Report(boot, length, drive, last_writer, first_length, previous_writer)
        last_writer = boot
    return list(reports.values())


def disk_content(drive: int = 0, log: Log = (), boot_sector: bytes = BOOT_SECTOR) -> bytes:
    """Return the smallest disk with this log. With the defaults, that is the guest's image."""
    records = b"".join(_RECORD.pack(boot, at, drive).ljust(SECTOR_BYTES, b"\0") for at, boot in enumerate(log, 1))
    if drive:
        return (bytes(SECTOR_BYTES) + records).ljust(LOG_BYTES, b"\0")
    return (boot_sector + records).ljust(LOG_BYTES, b"\0") + hashlib.shake_128(b"scribe").digest(COLD_BYTES)


def read_log(drive: int, content: bytes, boot_sector: bytes = BOOT_SECTOR) -> Log:
    """Return the log of a disk. Raises `ValueError` if any byte of the disk differs from what that log implies."""
    writers = [int.from_bytes(content[at : at + 4], "little") for at in range(SECTOR_BYTES, LOG_BYTES, SECTOR_BYTES)]
    log = tuple(writers[: [*writers, 0].index(0)])
    expected = disk_content(drive, log, boot_sector).ljust(len(content), b"\0")
    if len(content) < len(expected):
        raise ValueError(f"it has only {len(content)} bytes")
    if content != expected:
        sectors = range(0, len(content), SECTOR_BYTES)
        wrong = [at for at in sectors if content[at : at + SECTOR_BYTES] != expected[at : at + SECTOR_BYTES]]
        raise ValueError(f"it has {len(log)} records and {len(wrong)} wrong sectors, the first at offset {wrong[0]}")
    return log
