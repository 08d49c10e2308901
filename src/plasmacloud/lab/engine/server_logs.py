"""The output of servers while they run.

One that prints without end must not fill the disk: its log keeps the beginning, and the newest that fits.
"""

import os
from pathlib import Path
from typing import Final

KEPT_BYTES: Final = 4 << 20
LIMIT_BYTES: Final = 16 << 20


def shorten(log: Path, *, kept: int = KEPT_BYTES, limit: int = LIMIT_BYTES) -> int:
    """Cut a log that has grown beyond ``limit`` back to its first ``kept`` bytes, and say so in it; returns how many
    bytes went. The server writes on behind them, since it appends."""
    try:
        size = log.stat().st_size
        if size <= limit:
            return 0
        os.truncate(log, kept)
        with log.open("ab") as file:
            file.write(f"\n[the lab has cut {size - kept} bytes out of this log]\n".encode())
    except OSError:
        return 0  # the server's own business: a full disk, or a log that has been moved away
    return size - kept


def last_words(log: Path, *, limit: int = 300) -> str:
    """The last line that has any text; empty when there is none."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - 4096))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    return next((line.strip()[-limit:] for line in reversed(lines) if line.strip()), "")
