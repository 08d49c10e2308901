"""Sparse files: punching holes (``man 2 fallocate``), and copying without filling them."""

import ctypes
import errno
import os
from pathlib import Path
from typing import Final

_PUNCH_HOLE: Final = 0x02 | 0x01  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_COPY_BYTES: Final = 64 << 10
_libc: Final = ctypes.CDLL(None, use_errno=True)


def punch_hole(descriptor: int, start: int, length: int) -> None:
    """Deallocate a range so that it reads as zeros. Raises `OSError` (EOPNOTSUPP if unsupported)."""
    if _libc.fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(length)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def copy_sparse(
    source: Path, target: Path, *, source_offset: int = 0, target_offset: int = 0, length: int | None = None
) -> None:
    """Copy a file, or ``length`` bytes of it, to a new file or past the end of an existing one.

    Holes and blocks of zeros become holes. The copy is not synced. Raises `OSError`.
    """
    with source.open("rb", buffering=0) as reader, open(os.open(target, os.O_RDWR | os.O_CREAT, 0o666), "wb") as writer:
        end = max(source_offset, reader.seek(0, os.SEEK_END))
        end = end if length is None else min(end, source_offset + length)
        position, shift = source_offset, target_offset - source_offset
        while position < end:
            try:
                position = reader.seek(position, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:  # The rest of the file is a hole.
                    raise
                break
            data = reader.read(max(0, min(_COPY_BYTES, end - position)))
            if data != bytes(len(data)):
                writer.seek(position + shift)
                writer.write(data)
            position += len(data)
        writer.truncate(end + shift)
