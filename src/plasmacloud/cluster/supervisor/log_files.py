"""Size-limited role logs: ``ROLE.log`` and one previous file.

The role keeps its log file open, so rotation copies and truncates instead of renaming. Lines written between the copy
and the truncation may be lost.
"""

import contextlib
import os
import shutil
from pathlib import Path

_END_BYTES = 4096
_LAST_LINES = 5


def rotate_log(log: Path, limit_bytes: int) -> None:
    """Rotate the log to ``ROLE.log.1`` once it exceeds half of the limit. Raises `OSError`."""
    try:
        if log.stat().st_size <= limit_bytes // 2:
            return
    except FileNotFoundError:
        return
    before = log.with_name(log.name + ".1")
    try:
        with log.open("rb") as old, before.open("wb") as kept:
            shutil.copyfileobj(old, kept, 1 << 20)
    finally:  # truncate even if the copy failed: losing the log is better than a full disk
        os.truncate(log, 0)


def last_error(log: Path) -> str:
    """Return the error message at the end of a log, or else its last line."""
    lines: list[str] = []
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _END_BYTES))
        lines = [line for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    errors = [line.removeprefix("error: ") for line in lines[-_LAST_LINES:] if line.startswith("error: ")]
    return (errors or lines or [""])[-1]
