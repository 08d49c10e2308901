"""Sparse files: punching holes (``man 2 fallocate``), sharing blocks, and copying without filling holes."""

import ctypes
import errno
import fcntl
import os
import struct
from pathlib import Path
from typing import Final

_PUNCH_HOLE: Final = 0x02 | 0x01  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_COPY_BYTES: Final = 64 << 10
_BLOCK_BYTES: Final = 4096
_FICLONERANGE: Final = 0x4020940D
_FIEMAP: Final = 0xC020660B
_FIEMAP_HEADER: Final = struct.Struct("QQIII4x")  # start, length, flags, extents returned, extents wanted
_FIEMAP_EXTENT: Final = struct.Struct("QQQ16xI12x")  # start, physical start, length, flags
_EXTENT_SHARED: Final = 0x2000
_ZFS_MAGIC: Final = 0x2FC12FC1
_libc: Final = ctypes.CDLL(None, use_errno=True)


def punch_hole(descriptor: int, start: int, length: int) -> None:
    """Deallocate a range so that it reads as zeros. Raises `OSError` (EOPNOTSUPP if unsupported)."""
    if _libc.fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(length)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def clone_range(source: int, target: int, offset: int, length: int) -> bool:
    """Make a range of ``target`` a reflink of the same range of ``source``, and return whether that was possible."""
    try:
        fcntl.ioctl(target, _FICLONERANGE, struct.pack("qQQQ", source, offset, length, offset))
    except OSError:
        return False
    return True


def is_on_zfs(path: Path) -> bool:
    """Return whether a file is on ZFS, where ``SEEK_DATA`` and reflinks wait for its transaction group to be synced."""
    status = (ctypes.c_long * 32)()  # A ``struct statfs`` begins with the type.
    return bool(_libc.statfs(os.fsencode(path), status) == 0 and status[0] == _ZFS_MAGIC)


def write_allocates(descriptor: int, offset: int, length: int) -> bool:
    """Return whether a write needs space, because its range has a hole or shares blocks. Raises `OSError`."""
    end = offset + length
    while offset < end:
        try:
            start, _, count, flags = _first_extent(descriptor, offset, end - offset)
        except OSError:  # NFS, ZFS and tmpfs do not list extents.
            return _has_hole(descriptor, offset, end)
        if not start <= offset < start + count or flags & _EXTENT_SHARED:
            return True
        offset = start + count
    return False


def physical_offset(descriptor: int, offset: int) -> int | None:
    """Return where a byte lies on its drive: None in a hole, and 0 until it is written back. Raises `OSError`."""
    start, physical, count, _ = _first_extent(descriptor, offset, 1)
    return (physical and physical + offset - start) if start <= offset < start + count else None


def _first_extent(descriptor: int, offset: int, length: int) -> tuple[int, ...]:
    request = _FIEMAP_HEADER.pack(offset, length, 0, 0, 1) + bytes(_FIEMAP_EXTENT.size)
    return _FIEMAP_EXTENT.unpack_from(fcntl.ioctl(descriptor, _FIEMAP, request), _FIEMAP_HEADER.size)


def _has_hole(descriptor: int, start: int, end: int) -> bool:
    blocks = range(start - start % _BLOCK_BYTES, end, _BLOCK_BYTES)  # SEEK_HOLE would search the whole file.
    try:
        return any(os.lseek(descriptor, block, os.SEEK_DATA) != block for block in blocks)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return True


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
