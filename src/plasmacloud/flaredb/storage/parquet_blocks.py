"""The Parquet files of release 0.2.0. They are written only until all stores are upgraded, and then converted.

A block is sorted by series and time. Integer values are in the column ``whole``, and all others in ``other``.
Arrow is imported on demand, because it takes much memory.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.storage.blocks import BlockInfo, DamagedReplica, SampleBlock, StoredFile, write_file
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import OrderedRun, SampleRun, TimeSpan, only_floats

_GROUP_ROWS: Final = 1 << 17
_COLUMNS: Final = {"series": "int32", "time": "int64", "whole": "int64", "other": "float64"}


class ParquetBlock(SampleBlock):
    """A block in the format of release 0.2.0."""

    def series(self, size: int) -> None:
        """Return None, since the format has no index of series."""

    def groups(self, ids: Array, span: TimeSpan) -> list[int]:
        """Return the row groups that may have samples of these sorted IDs."""
        firsts, lasts = np.array(self.info.groups).T
        return np.flatnonzero(ids.searchsorted(firsts) < ids.searchsorted(lasts, "right")).tolist()

    def read(self, group: int, wanted: Array, span: TimeSpan) -> SampleRun:
        """Return a row group's samples that are in the span and whose ID is set in the mask ``wanted``."""
        import pyarrow as pa
        import pyarrow.parquet as pq

        try:
            with pq.ParquetFile(self.path, page_checksum_verification=True) as file:
                ids, times, whole, other = (each.to_numpy() for each in file.read_row_group(group, use_threads=False))
        except (OSError, ValueError, pa.ArrowException) as error:
            raise DamagedReplica(f"{self.path}: {error}") from error
        if not len(ids) or (ids.min(), ids.max()) != self.info.groups[group]:  # the kernels rely on it
            raise DamagedReplica(f"{self.path} contains series that do not match its metadata")
        run = OrderedRun(ids, times, only_floats(np.where(whole != 0, whole, other)))
        return run.take(wanted[ids] & span.contains(times))


def read_column(data: bytes) -> Any:
    """Return the only column of a Parquet file."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    return pq.ParquetFile(pa.BufferReader(data)).read()[0]


def write_keys(directory: Path, keys: list[bytes]) -> StoredFile:
    """Write the series keys. They are converted in parts, so that the event loop can get the GIL."""
    import pyarrow as pa

    parts = [pa.array(keys[at : at + 5000], pa.large_binary()) for at in range(0, len(keys), 5000)]
    return _write(directory, {"key": pa.chunked_array(parts, pa.large_binary())})


def write_newest(directory: Path, newest: Array) -> StoredFile:
    """Write the timestamp of each series' last sample."""
    return _write(directory, {"newest": newest})


def write_block(directory: Path, runs: Iterable[SampleRun], *, written: int, as_of: int) -> ParquetBlock:
    """Write sorted, non-empty runs of float samples as a block."""
    import pyarrow as pa

    ids, times, values = map(np.concatenate, zip(*(run[:3] for run in runs), strict=True))
    with np.errstate(invalid="ignore"):
        is_whole = (np.abs(values) < 2.0**62) & (values == np.trunc(values)) & (values != 0)
    columns = ids, times, np.where(is_whole, values, 0).astype(np.int64), np.where(is_whole, 0.0, values)
    file = _write(
        directory,
        dict(zip(_COLUMNS, columns, strict=True)),
        pa.schema([pa.field(name, kind, nullable=False) for name, kind in _COLUMNS.items()]),
        row_group_size=_GROUP_ROWS,
        column_encoding=dict.fromkeys(_COLUMNS, "DELTA_BINARY_PACKED") | {"other": "PLAIN"},
        write_statistics=False,
    )
    groups = [(int(ids[at]), int(ids[min(len(ids), at + _GROUP_ROWS) - 1])) for at in range(0, len(ids), _GROUP_ROWS)]
    info = BlockInfo(file, len(ids), int(times.min()), int(times.max()), written, as_of, groups)
    return ParquetBlock(directory, info)


def _write(directory: Path, columns: dict[str, Any], schema: Any = None, **options: object) -> StoredFile:
    import pyarrow as pa
    import pyarrow.parquet as pq

    sink, table = pa.BufferOutputStream(), pa.table(columns, schema=schema)
    pq.write_table(table, sink, compression="zstd", use_dictionary=False, write_page_checksum=True, **options)
    return write_file(directory, "parquet", memoryview(sink.getvalue()))
