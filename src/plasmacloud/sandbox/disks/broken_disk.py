"""Decides how the calls of a node are affected while the disk under one of its directories is broken or full."""

import errno
import os
from typing import Final

from plasmacloud.sandbox.disks.calls import Call
from plasmacloud.sandbox.disks.write_tracker import extent_of

_WRITES: Final = ("write", "writev", "pwrite64", "pwritev", "pwritev2", "sendfile")
_SPLICES: Final = ("splice", "copy_file_range")
_OTHERS: Final = ("fsync", "fdatasync", "ftruncate", "fallocate")
_PUNCH_HOLE: Final = 2


def changes_file_in(call: Call, directory: str) -> bool:
    """Return whether a call writes or syncs this directory or a file below it."""
    if call.name not in (*_WRITES, *_SPLICES, *_OTHERS):
        return False
    try:
        return f"{os.readlink(call.link(_target(call)))}/".startswith(os.path.join(directory, ""))
    except OSError:
        return False


def needs_space(call: Call) -> bool:
    """Return whether a call extends its file or fills a hole in it, which a full file system refuses."""
    if call.name in _OTHERS:
        return call.name == "fallocate" and not call.arguments[1] & _PUNCH_HOLE
    try:
        offset, length = extent_of(call)
        start = call.descriptor(_target(call)).position if offset < 0 else offset
        with open(call.link(_target(call)), "rb", buffering=0) as file:
            return file.seek(start, os.SEEK_HOLE) < start + length
    except OSError as error:
        return error.errno == errno.ENXIO  # The write begins at or beyond the end of the file.


def _target(call: Call) -> int:
    return 2 if call.name in _SPLICES else 0
