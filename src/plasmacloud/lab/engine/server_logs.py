"""Helpers for the log files of running servers.

A server that logs endlessly must not fill the disk, so its log keeps only the beginning and the most recent output.
"""

import os
from pathlib import Path
from typing import Final

KEPT_BYTES: Final = 4 << 20
LIMIT_BYTES: Final = 16 << 20


def shorten(log: Path, *, kept: int = KEPT_BYTES, limit: int = LIMIT_BYTES) -> int:
    """Truncate a log larger than ``limit`` to its first ``kept`` bytes, and return the number of bytes removed.

    A note in the log marks the cut. The server keeps writing after the note, because it appends.
    """
    try:
        size = log.stat().st_size
        if size <= limit:
            return 0
        os.truncate(log, kept)
        with log.open("ab") as file:
            file.write(f"\n[the lab removed {size - kept} bytes from this log]\n".encode())
    except OSError:
        return 0  # A full disk or a moved log file is not an error of the lab.
    return size - kept


def last_log_line(log: Path, *, limit: int = 300) -> str:
    """Return the last non-blank line of the log, or an empty string."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - 4096))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    return next((line.strip()[-limit:] for line in reversed(lines) if line.strip()), "")
