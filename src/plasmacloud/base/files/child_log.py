"""The log file to which a child process appends its output."""

import contextlib
import os
from pathlib import Path
from typing import BinaryIO


def open_child_log(path: Path) -> BinaryIO:
    """Open ``path`` for appending, and end a line that a killed process left unfinished.

    Otherwise, the next process's first line would be joined to it, and no log parser would recognize that line.
    """
    log = path.open("ab", buffering=0)
    with contextlib.suppress(OSError):  # A full disk must not prevent the start.
        if size := os.fstat(log.fileno()).st_size:
            with path.open("rb") as written:
                if os.pread(written.fileno(), 1, size - 1) != b"\n":
                    log.write(b"\n")
    return log
