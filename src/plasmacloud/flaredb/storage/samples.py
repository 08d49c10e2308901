"""Columnar sample containers: unordered (`SampleRun`) or grouped by series (`SeriesSet`)."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import cramjam
import numpy as np
import pyarrow as pa

from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.storage import kernels
from plasmacloud.flaredb.storage.kernels import STALE_BITS, Array
from plasmacloud.flaredb.storage.key_index import PackedKeys
from plasmacloud.flaredb.storage.parallel import CORES, in_parts

FOREVER: Final = 2**62
STALE: Final = float(np.array([STALE_BITS]).view(np.float64)[0])


class SampleRun(NamedTuple):
    """Samples as three columns: series IDs (int32), timestamps in milliseconds (int64) and values (float64)."""

    ids: Array
    times: Array
    values: Array

    def take(self, which: Array | slice) -> "SampleRun":
        """Return the samples selected by an index array, mask or slice."""
        return type(self)(self.ids[which], self.times[which], self.values[which])


class OrderedRun(SampleRun):
    """A run sorted by ID and time, without duplicates, so that kernels can read it one series at a time."""


class SampleBatch(NamedTuple):
    """Samples to write. The IDs in ``run`` are indexes into ``keys``, which may be unvalidated or repeated."""

    keys: list[bytes]
    run: SampleRun


class PackedBatch(NamedTuple):
    """A `SampleBatch` without a Python object for each key."""

    keys: PackedKeys
    run: SampleRun


class SeriesSet(NamedTuple):
    """The result of a read. The samples of ``keys[n]`` are at ``offsets[n]:offsets[n + 1]``, in time order."""

    keys: list[bytes]
    offsets: Array
    times: Array
    values: Array

    def as_batch(self) -> SampleBatch:
        """Convert the series into a batch that can be written."""
        return SampleBatch(self.keys, SampleRun(rows_of(self.offsets), self.times, self.values))

    def each(self) -> Iterator[tuple[bytes, Array, Array]]:
        """Yield the key, timestamps and values of each non-empty series."""
        for key, first, end in zip(self.keys, self.offsets.tolist(), self.offsets[1:].tolist(), strict=False):
            if first < end:
                yield key, self.times[first:end], self.values[first:end]

    def rows(self, first: int, end: int) -> "SeriesSet":
        """Return a range of the series without copying their samples."""
        offsets = self.offsets[first : end + 1]
        samples = slice(offsets[0], offsets[-1])
        return SeriesSet(self.keys[first:end], offsets - offsets[0], self.times[samples], self.values[samples])

    def without_stale(self) -> "SeriesSet":
        """Return the series without stale markers, as range selectors see them."""
        gone = np.flatnonzero(self.values.view(np.int64) == STALE_BITS)
        return SeriesSet(self.keys, *_without(gone, self.offsets, self.times, self.values))


def make_batch(samples: Iterable[tuple[bytes, int, float]]) -> SampleBatch:
    """Build a batch from (key, timestamp, value) tuples. Out-of-range timestamps are clamped, and rejected later."""
    keys, times, values = [], [], []
    for key, at_ms, value in samples:
        keys.append(key)
        times.append(max(-1, min(at_ms, FOREVER)))
        values.append(value)
    return SampleBatch(
        keys, SampleRun(np.arange(len(keys), dtype=np.int32), np.array(times, np.int64), np.array(values, float))
    )


def large_array(size: int, kind: type[np.int64 | np.float64]) -> Array:
    """Allocate an uninitialized array from Arrow, which reuses pages instead of having them zeroed again."""
    return np.frombuffer(pa.allocate_buffer(8 * size), kind)


def rows_of(offsets: Array) -> Array:
    return np.repeat(np.arange(len(offsets) - 1, dtype=np.int32), np.diff(offsets))


def offsets_of(counts: Array) -> Array:
    """Return the offsets of rows with the given sample counts."""
    return np.concatenate([[0], np.cumsum(counts, dtype=np.int64)])


def count(runs: Iterable[SampleRun], row_of: Array, span: tuple[int, int], most: int = FOREVER) -> Array:
    """Count each row's samples within the inclusive ``span``. More than ``most`` in total raises `TooManySamples`."""
    counts, total = np.zeros(row_of.max(initial=-1) + 1, np.int64), 0
    for run in runs:
        total += kernels.count_rows(run.ids, run.times, isinstance(run, OrderedRun), row_of, *span, counts)
        if total > most:
            raise TooManySamples(most)
    return counts


def gather(
    runs: Callable[[Array], Iterable[SampleRun]],
    row_of: Array,
    span: tuple[int, int] = (0, FOREVER),
    most: int = FOREVER,
    *,
    cores: int = CORES,
) -> tuple[Array, Array, Array]:
    """Collect samples by row, and return the offsets, timestamps and values, sorted and without duplicates.

    ``runs`` receives series IDs. It is called more than once and must return the same samples for them each time.
    """
    offsets = offsets_of(count(runs(np.flatnonzero(row_of >= 0)), row_of, span, most))
    times, values, free = large_array(offsets[-1], np.int64), large_array(offsets[-1], np.float64), offsets[:-1].copy()
    newest = np.full(len(free), -FOREVER)

    def copy(first: int, end: int) -> None:
        rows = row_of if end - first == len(free) else np.where((row_of >= first) & (row_of < end), row_of, -1)
        for run in runs(np.flatnonzero(rows >= 0)):
            kernels.scatter(*run, isinstance(run, OrderedRun), rows, *span, free, newest, times, values)

    in_parts(copy, offsets, cores)
    disordered = newest == kernels.DISORDERED
    if not disordered.any():
        return offsets, times, values
    lengths = np.diff(offsets)
    places, rows = (
        np.flatnonzero(np.repeat(disordered, lengths)),
        np.repeat(np.flatnonzero(disordered), lengths[disordered]),
    )
    order = places[np.lexsort((_rank(values[places]), times[places], rows))]
    times[places], values[places] = times[order], values[order]
    beaten = places[:-1][(np.diff(times[places]) == 0) & (np.diff(rows) == 0)]
    return _without(beaten, offsets, times, values)


def ordered(runs: Sequence[SampleRun], series: int, start: int = 0) -> SampleRun:
    """Merge runs into one, sorted by ID and time and without duplicates. ``series`` must exceed every ID."""
    offsets, times, values = gather(lambda _: runs, np.arange(series, dtype=np.int32), (start, FOREVER), cores=1)
    return SampleRun(rows_of(offsets), times, values)


def union(batches: Sequence[SampleBatch]) -> SeriesSet:
    """Merge batches into one set without duplicate series or samples."""
    rows: dict[bytes, int] = {}
    runs = []
    for keys, run in batches:
        renumbered = np.array([rows.setdefault(key, len(rows)) for key in keys], np.int32)
        runs.append(run._replace(ids=renumbered[run.ids]))
    return SeriesSet([*rows], *gather(lambda _: runs, np.arange(len(rows), dtype=np.int32)))


def pack_run(run: SampleRun) -> bytes:
    """Encode a run for the log: values, timestamp deltas and ID deltas, little endian, in one LZ4 block."""
    times, ids = run.times.copy(), run.ids.copy()
    times[1:] -= run.times[:-1]
    ids[1:] -= run.ids[:-1]
    return bytes(cramjam.lz4.compress_block(b"".join([run.values.data, times.data, ids.data])))


def unpack_run(data: bytes) -> SampleRun:
    """Decode a run encoded by `pack_run`."""
    ids, times, values = unpack_steps(data)
    return SampleRun(ids.cumsum(dtype=np.int32), times.cumsum(), values)


def unpack_steps(data: bytes) -> SampleRun:
    """Decode a run encoded by `pack_run`, but leave IDs and timestamps as deltas."""
    plain = bytes(cramjam.lz4.decompress_block(data))
    size = len(plain) // 20
    ids, times = np.frombuffer(plain, np.int32, size, 16 * size), np.frombuffer(plain, np.int64, size, 8 * size)
    return SampleRun(ids, times, np.frombuffer(plain, np.float64, size))


def _without(gone: Array, offsets: Array, times: Array, values: Array) -> tuple[Array, Array, Array]:
    if not len(gone):
        return offsets, times, values
    return offsets - np.searchsorted(gone, offsets), np.delete(times, gone), np.delete(values, gone)


def _rank(values: Array) -> Array:
    """Return sort keys for a total order in which NaN is below all numbers and the stale marker is lowest."""
    bits, lowest = values.view(np.int64), np.iinfo(np.int64).min
    nan = np.where(bits == STALE_BITS, lowest, lowest + (bits & (2**52 - 1)))
    return np.where(np.isnan(values), nan, np.where(bits < 0, bits ^ (2**63 - 1), bits))
