"""Copies a sparse file that does not change."""

import os
from collections.abc import Iterator

from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.chunks import (
    CHUNK_BYTES,
    Range,
    allocated_units,
    read_at,
    runs,
    sparse_parts,
    write_at,
)


def data_ranges(file: SharedFile, size_bytes: int) -> Iterator[Range]:
    """Yield short ranges that cover all data of a file."""
    yield from runs(allocated_units(file.fileno(), 0, size_bytes, CHUNK_BYTES), size_bytes)


def copy_file(source: SharedFile, target: SharedFile) -> None:
    """Fill and sync the empty file ``target``. Raises ``OSError``."""
    size_bytes = os.fstat(source.fileno()).st_size
    target.truncate(size_bytes)
    for offset, length in data_ranges(source, size_bytes):
        reserve.require(target.fileno(), length)
        for part in sparse_parts(offset, read_at(source.fileno(), offset, length)):
            write_at(target.fileno(), *part)
    os.fsync(target.fileno())
