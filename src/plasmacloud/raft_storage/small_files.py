"""Reading and atomic replacement of small files, such as identities and installation plans.

A member that cannot write its own identity or record a peer's can neither start nor admit peers. A directory may
therefore keep a `RESERVE` file, which is deleted when the disk is full and recreated after the write.
"""

import contextlib
from pathlib import Path

from plasmacloud.raft_storage.disk import Disk
from plasmacloud.raft_storage.wal_errors import DiskFull, is_full

RESERVE = "reserve"
_RESERVE_BYTES = 64 * 1024


def read_file(path: Path, *, disk: Disk) -> bytes:
    """Return the contents of a file. Raises ``OSError``, including ``FileNotFoundError``."""
    with contextlib.closing(disk.open(path)) as file:
        return file.pread(file.size_bytes(), 0)


def read_durably(path: Path, *, disk: Disk) -> bytes:
    """Return the contents of a file, and ensure that they survive a power loss. Raises ``OSError``.

    If a process died between renaming a new file and syncing the directory, the name exists only in memory. The
    contents were already synced by `write_file`.
    """
    data = read_file(path, disk=disk)
    disk.sync_directory(path.parent)
    return data


def write_file(path: Path, data: bytes, *, disk: Disk, temporary: str) -> None:
    """Replace a file atomically and durably. Raises ``OSError`` or `DiskFull`.

    ``temporary`` is the name of a temporary file in the same directory, which a crash may leave behind.
    """
    try:
        _replace(path, data, disk, temporary)
    except (OSError, DiskFull) as error:
        if not is_full(error) or RESERVE not in disk.list_directory(path.parent):
            raise
        disk.remove(path.parent / RESERVE)
        disk.sync_directory(path.parent)
        _replace(path, data, disk, temporary)
        keep_reserve(path.parent, disk=disk)


def keep_reserve(directory: Path, *, disk: Disk) -> None:
    """Create the reserve file, unless it exists or the disk is already full. Raises ``OSError``."""
    path = directory / RESERVE
    if RESERVE in disk.list_directory(directory):
        return
    try:
        with contextlib.closing(disk.create(path)) as file:
            file.zero_fill(_RESERVE_BYTES)
    except OSError as error:
        with contextlib.suppress(OSError):
            disk.remove(path)
        if not is_full(error):
            raise


def _replace(path: Path, data: bytes, disk: Disk, temporary: str) -> None:
    draft = path.with_name(temporary)
    if draft.name in disk.list_directory(path.parent):
        disk.remove(draft)
    with contextlib.closing(disk.create(draft)) as file:
        if file.pwritev([data], 0) != len(data):
            raise DiskFull(f"writing {draft} failed: the disk is full", hint="free disk space, then try again")
        file.fsync()
    disk.rename(draft, path)
    disk.sync_directory(path.parent)
