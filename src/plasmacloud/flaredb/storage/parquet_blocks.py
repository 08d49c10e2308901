"""Reads the Parquet files of release 0.2.0, until compaction has converted them.

A block is sorted by series and time. Integer values are in the column ``whole``, and all others in ``other``.
Arrow is imported on demand, because it takes much memory.
"""

from typing import Any

import numpy as np

from plasmacloud.flaredb.storage.blocks import DamagedReplica, SampleBlock
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import OrderedRun, SampleRun, TimeSpan, only_floats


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
