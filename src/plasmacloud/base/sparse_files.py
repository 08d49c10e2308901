"""Gives back the space of a part of a file (``man 2 fallocate``)."""

import ctypes
import os
from typing import Final

_PUNCH_HOLE: Final = 0x02 | 0x01  # and keep the size
_libc: Final = ctypes.CDLL(None, use_errno=True)


def punch_hole(descriptor: int, start: int, length: int) -> None:
    """It reads as zeros then. Raises `OSError`; EOPNOTSUPP where the file system cannot."""
    if _libc.fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(length)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
