"""A guest's serial console log: a file that the keeper appends to, of which only the newest part is kept.

Older data is released by punching a hole while the file keeps growing. File offsets therefore stay valid, and count
everything that the guest has written on this host.
"""

import os
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Final

from plasmacloud.base.files.sparse_files import punch_hole

KEPT_BYTES: Final = 1 << 18
_BLOCK_BYTES = 4096


def create(file: Path) -> None:
    """Create the log unless it exists, after a test write to its directory. Raises `OSError`."""
    with tempfile.TemporaryFile(dir=file.parent, buffering=0) as test:
        test.write(b"\n")
    if not file.exists():
        file.touch(0o600)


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
            os.ftruncate(log.fileno(), 0)  # no hole punching here: losing the log is better than filling the disk


def tidy(directory: Path, wanted: Collection[str]) -> None:
    """Trim the logs in a directory whose stems are in ``wanted``, and remove the others."""
    for file in directory.glob("*.console"):
        if file.stem in wanted:
            trim(file)
        else:
            file.unlink(missing_ok=True)


def size(file: Path) -> int:
    """Return the number of bytes written to the log so far."""
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


def line_start(file: Path, position: int) -> int:
    """Return the offset of the first complete line after ``position``."""
    position, data = read(file, position)
    return position + data.find(b"\n") + 1 if position else 0


def read(file: Path, position: int, max_bytes: int = 1 << 16) -> tuple[int, bytes]:
    """Return (actual offset, data) of the retained log from ``position`` on. A missing file reads as empty."""
    try:
        with file.open("rb") as log:
            size = os.fstat(log.fileno()).st_size
            position = max(position if position <= size else 0, size - KEPT_BYTES)
            log.seek(position)
            return position, log.read(max_bytes)
    except FileNotFoundError:
        return 0, b""
