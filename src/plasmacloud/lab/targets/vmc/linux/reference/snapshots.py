"""Reads the copies of a VM's snapshot in the pool directories."""

import errno
import os
import zlib
from pathlib import Path
from typing import Final

from plasmacloud.guests.linux.data_volume import VOLUME_NAME, inspect_volume

_CHUNK_BYTES: Final = 64 << 10


def find_snapshot(pool_directory: Path, disk: str) -> Path | None:
    """Return the directory of a disk's complete snapshot, if this server has one."""
    for marker in pool_directory.glob("snapshots/*/disk"):
        try:
            if marker.parent.suffix != ".new" and marker.read_text().strip() == disk:
                return marker.parent
        except FileNotFoundError:  # The server is deleting another disk's snapshot.
            continue
    return None


def read_snapshot(pool_directory: Path, disk: str) -> tuple[int | None, bool]:
    """Return the checksum of a disk's snapshot, or None if it is missing, and whether its cold data is intact."""
    directory = find_snapshot(pool_directory, disk)
    if directory is None:
        return None, False
    data = directory / f"volume-{VOLUME_NAME}.raw"
    try:
        return sparse_checksum(data, sparse_checksum(directory / "root.raw")), not inspect_volume(data).damaged_extents
    except FileNotFoundError:
        return None, False


def sparse_checksum(path: Path, checksum: int = 0) -> int:
    """Continue a CRC-32 with a file's size and data. Holes are not read, and count the same as written zeros."""
    with path.open("rb", buffering=0) as file:
        size_bytes, position = file.seek(0, os.SEEK_END), 0
        while position < size_bytes:
            try:
                position = file.seek(position, os.SEEK_DATA) // _CHUNK_BYTES * _CHUNK_BYTES
            except OSError as error:
                if error.errno != errno.ENXIO:  # ENXIO means that the rest of the file is a hole.
                    raise
                break
            chunk = os.pread(file.fileno(), _CHUNK_BYTES, position)
            if chunk != bytes(len(chunk)):
                checksum = zlib.crc32(position.to_bytes(8) + chunk, checksum)
            position += _CHUNK_BYTES
    return zlib.crc32(size_bytes.to_bytes(8), checksum)
