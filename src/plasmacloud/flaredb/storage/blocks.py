"""Sample blocks: immutable Parquet files sorted by series and time, with a checksum on every page.

Most values are integers and go in the column ``whole``, where delta encoding makes them tiny. The rest go in ``other``.
"""

import functools
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.flaredb.storage.kernels import Array, move_whole
from plasmacloud.flaredb.storage.samples import OrderedRun, SampleRun, large_array

_GROUP_ROWS: Final = 1 << 17
_CACHED_GROUPS: Final = 128
_COLUMNS: Final = {"series": pa.int32(), "time": pa.int64(), "whole": pa.int64(), "other": pa.float64()}
_SCHEMA: Final = pa.schema([pa.field(name, kind, nullable=False) for name, kind in _COLUMNS.items()])


class DamagedReplica(StorageError):
    """A file of the replica is corrupt or unreadable."""


class StoredFile(msgspec.Struct, frozen=True):
    """A replica file with a random name, and its size and CRC-32."""

    name: str
    size: int
    checksum: int

    def read(self, directory: Path) -> bytes:
        """Read the file and verify its checksum, raising `DamagedReplica` on failure."""
        try:
            data = (directory / self.name).read_bytes()
        except OSError as error:
            raise DamagedReplica(f"{directory / self.name}: {error.strerror}") from error
        if crc32(data) != self.checksum:
            raise DamagedReplica(f"{directory / self.name} is corrupt: checksum mismatch")
        return data


class BlockInfo(msgspec.Struct, frozen=True):
    """The metadata of a block.

    ``written`` and ``as_of`` are log indexes: no sample was written after ``written``, and all deletions up to
    ``as_of`` are applied. ``groups`` holds the first and last series ID of each row group.
    """

    file: StoredFile
    samples: int
    start: int
    end: int
    written: int
    as_of: int
    groups: list[tuple[int, int]]


class SampleBlock:
    """An open block. The file stays open while referenced, so a query survives a compaction.

    Read errors raise `DamagedReplica`.
    """

    def __init__(self, directory: Path, info: BlockInfo) -> None:
        self.info = info
        self._firsts, self._lasts = np.array(info.groups).T
        self.path = directory / info.file.name
        try:
            self._file = pa.OSFile(str(self.path))
            self._metadata = pq.read_metadata(self._file)
        except (OSError, pa.ArrowException) as error:
            raise DamagedReplica(f"{self.path}: {error}") from error

    def runs(self, wanted: Array | None) -> Iterator[SampleRun]:
        """Yield the row groups that may contain the sorted IDs in ``wanted``.

        None yields all and bypasses the cache.
        """
        if wanted is None:
            return map(self.read_group, range(len(self.info.groups)))
        numbers = np.flatnonzero(wanted.searchsorted(self._firsts) < wanted.searchsorted(self._lasts, "right"))
        return (_cached(self, number) for number in numbers.tolist())

    def read_group(self, number: int) -> SampleRun:
        """Read one row group from disk."""
        try:
            file = pq.ParquetFile(self._file, metadata=self._metadata, page_checksum_verification=True)
            ids, times, whole, other = (each.to_numpy() for each in file.read_row_group(number, use_threads=False))
        except (OSError, ValueError) as error:
            raise DamagedReplica(f"{self.path}: {error}") from error
        if not len(ids) or (ids.min(), ids.max()) != self.info.groups[number]:  # the kernels rely on it
            raise DamagedReplica(f"{self.path} contains series that do not match its metadata")
        return OrderedRun(ids, times, np.where(whole != 0, whole, other))


_cached = functools.lru_cache(_CACHED_GROUPS)(SampleBlock.read_group)


def write_table(directory: Path, table: pa.Table, **options: object) -> StoredFile:
    """Durably write a table to a new Parquet file."""
    sink = pa.BufferOutputStream()
    pq.write_table(table, sink, compression="zstd", use_dictionary=False, write_page_checksum=True, **options)
    name, data = f"{secrets.token_hex(8)}.parquet", memoryview(sink.getvalue())
    write_durably(directory / name, data)
    return StoredFile(name, len(data), crc32(data))


def write_block(directory: Path, run: SampleRun, *, written: int, as_of: int) -> SampleBlock:
    """Write a sorted, non-empty run as a block. This overwrites the run's values."""
    whole = large_array(len(run.ids), np.int64)
    move_whole(run.values, whole)
    table = pa.table([run.ids, run.times, whole, run.values], schema=_SCHEMA)
    encodings = dict.fromkeys(_COLUMNS, "DELTA_BINARY_PACKED") | {"other": "PLAIN"}
    file = write_table(directory, table, row_group_size=_GROUP_ROWS, column_encoding=encodings, write_statistics=False)
    size = len(run.ids)
    groups = [(int(run.ids[at]), int(run.ids[min(size, at + _GROUP_ROWS) - 1])) for at in range(0, size, _GROUP_ROWS)]
    return SampleBlock(
        directory, BlockInfo(file, size, int(run.times.min()), int(run.times.max()), written, as_of, groups)
    )
