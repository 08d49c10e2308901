"""What a guest wrote to its serial port: a file that QEMU appends to, of which the newest part is kept.

The older part is given back to the file system as a hole, while QEMU goes on writing. So a position in the file stays
what it was, and says how much the guest has written in its life on this host.
"""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from plasmacloud.base.files.sparse_files import punch_hole

KEPT_BYTES: Final = 1 << 18
_BLOCK_BYTES = 4096


def trim(file: Path) -> None:
    """Keep the last `KEPT_BYTES`, once there is twice as much. Raises `OSError`."""
    with file.open("r+b") as log:
        status = os.fstat(log.fileno())
        if status.st_blocks * 512 <= 2 * KEPT_BYTES:
            return
        end = (status.st_size - KEPT_BYTES) // _BLOCK_BYTES * _BLOCK_BYTES
        try:
            punch_hole(log.fileno(), 0, end)
        except OSError:
            os.ftruncate(log.fileno(), 0)  # a file system without holes: rather nothing kept than a full disk


def tidy(directory: Path, wanted: Collection[str]) -> None:
    """Trim all logs of a directory, and remove those of VMs that are gone. ``wanted``: their stems."""
    for file in directory.glob("*.console"):
        if file.stem in wanted:
            trim(file)
        else:
            file.unlink(missing_ok=True)


def size(file: Path) -> int:
    """How much has been written so far."""
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


def line_start(file: Path, position: int) -> int:
    """The beginning of the first line from a position on, so that nobody sees half of one."""
    position, data = read(file, position)
    return position + data.find(b"\n") + 1 if position else 0


def read(file: Path, position: int, max_bytes: int = 1 << 16) -> tuple[int, bytes]:
    """What follows a position, as far as it is kept; returns where that begins. Nothing, where there is no file."""
    try:
        with file.open("rb") as log:
            size = os.fstat(log.fileno()).st_size
            position = max(position if position <= size else 0, size - KEPT_BYTES)
            log.seek(position)
            return position, log.read(max_bytes)
    except FileNotFoundError:
        return 0, b""
