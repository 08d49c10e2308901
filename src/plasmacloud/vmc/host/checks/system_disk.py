"""Checks that the disk of the host's data directory accepts writes."""

import errno
import fcntl
import mmap
import os
import tempfile
from pathlib import Path
from typing import Final

from plasmacloud.control.conditions import Condition, Effect

_KIND: Final = "system-disk"
_PROBLEMS: Final = {
    errno.EROFS: "is read-only",
    errno.ENOSPC: "is full",
    errno.EDQUOT: "is full",
    errno.EIO: "reports I/O errors",
}

HUNG: Final = Condition(kind=_KIND, message="has a system disk that hangs", effect=Effect.EVACUATE, blocks_starts=True)


def check_system_disk(directory: Path) -> list[Condition]:
    """Write one page to an unnamed file. The call blocks for as long as the disk does.

    Direct I/O reaches the device without a journal commit, which would wait for the writes of other processes.
    """
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file, mmap.mmap(-1, mmap.PAGESIZE) as page:
            try:
                fcntl.fcntl(file, fcntl.F_SETFL, os.O_DIRECT)
                file.write(page)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                fcntl.fcntl(file, fcntl.F_SETFL, 0)  # The file system has no direct I/O of this size.
                file.write(page)
                os.fdatasync(file)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            raise  # This says nothing about the disk.
        problem = _PROBLEMS.get(error.errno or 0, f"cannot be written ({error.strerror})")
        message = f"has a system disk that {problem}: check the file system of {directory}"
        return [Condition(kind=_KIND, message=message, effect=Effect.MIGRATE, blocks_starts=True)]
    return []
