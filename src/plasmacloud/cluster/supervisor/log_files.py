"""Logs that cannot fill a disk: two files for each role, ``ROLE.log`` and the one before it.

The role goes on writing to the file that it has, so its contents are moved and not its name. What is written in the
very moment between the two may be missing.
"""

import contextlib
import os
import shutil
from pathlib import Path

_END_BYTES = 4096
_LAST_LINES = 5


def keep_small(log: Path, limit_bytes: int) -> None:
    """Once the log has half of the limit, make it ``ROLE.log.1``, and begin anew. Raises `OSError`."""
    try:
        if log.stat().st_size <= limit_bytes // 2:
            return
    except FileNotFoundError:
        return
    before = log.with_name(log.name + ".1")
    try:
        with log.open("rb") as old, before.open("wb") as kept:
            shutil.copyfileobj(old, kept, 1 << 20)
    finally:  # also when the disk is full: rather nothing kept than that
        os.truncate(log, 0)


def last_words(log: Path) -> str:
    """What a server said before it ended: its error, or else its last line."""
    lines: list[str] = []
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _END_BYTES))
        lines = [line for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    errors = [line.removeprefix("error: ") for line in lines[-_LAST_LINES:] if line.startswith("error: ")]
    return (errors or lines or [""])[-1]
