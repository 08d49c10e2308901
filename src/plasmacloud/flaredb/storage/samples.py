"""Columnar sample containers: unordered (`SampleRun`) or grouped by series (`SeriesSet`).

A native histogram takes the place of a float as a *reference*: a NaN whose payload is an index into the container's
list of serialized histograms. Code that only moves samples therefore treats both kinds alike.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import cramjam
import numpy as np

from plasmacloud.base.checksum import crc32
from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.storage import kernels
from plasmacloud.flaredb.storage.kernels import STALE_BITS
from plasmacloud.flaredb.storage.key_index import PackedKeys
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.parallel import CORES, in_parts

FOREVER: Final = 2**62
STALE: Final = float(np.array([STALE_BITS]).view(np.float64)[0])
_REFERENCE: Final = 0x7FFA << 48


class TimeSpan(NamedTuple):
    """The times from ``start`` to ``end`` inclusive.

    If ``every`` is not 0, it covers only windows of ``width`` that end at ``end`` and at that interval before it.
    """

    start: int = 0
    end: int = FOREVER
    every: int = 0
    width: int = 0

    def contains(self, times: Array) -> Array:
        """Return which timestamps are in the span."""
        inside = (times >= self.start) & (times <= self.end)
        return inside & ((self.end - times) % self.every < self.width) if self.every else inside

    def overlaps(self, starts: Array, ends: Array) -> Array:
        """Return which of the inclusive time ranges may have a time in the span."""
        inside = (ends >= self.start) & (starts <= self.end)
        return inside & (starts + (self.end - starts) % self.every - self.width < ends) if self.every else inside


class SampleRun(NamedTuple):
    """Samples as three columns: series IDs (int32), timestamps in milliseconds (int64) and values (float64)."""

    ids: Array
    times: Array
    values: Array
    histograms: Sequence[bytes] = ()

    def take(self, which: Array | slice) -> "SampleRun":
        """Return the samples selected by an index array, mask or slice."""
        return type(self)(self.ids[which], self.times[which], self.values[which], self.histograms)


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
    histograms: Sequence[bytes] = ()

    def as_batch(self) -> SampleBatch:
        """Convert the series into a batch that can be written."""
        return SampleBatch(self.keys, SampleRun(rows_of(self.offsets), self.times, self.values, self.histograms))

    def each(self) -> Iterator[tuple[bytes, Array, Array]]:
        """Yield the key, timestamps and values of each non-empty series."""
        for key, first, end in zip(self.keys, self.offsets.tolist(), self.offsets[1:].tolist(), strict=False):
            if first < end:
                yield key, self.times[first:end], self.values[first:end]

    def rows(self, first: int, end: int) -> "SeriesSet":
        """Return a range of the series without copying their samples."""
        offsets = self.offsets[first : end + 1]
        samples = slice(offsets[0], offsets[-1])
        return SeriesSet(
            self.keys[first:end], offsets - offsets[0], self.times[samples], self.values[samples], self.histograms
        )

    def without_stale(self) -> "SeriesSet":
        """Return the series without stale markers, as range selectors see them."""
        gone = np.flatnonzero(self.values.view(np.int64) == STALE_BITS)
        return self.without(gone)

    def without(self, gone: Array) -> "SeriesSet":
        """Return the series without the samples at these ascending positions."""
        return SeriesSet(self.keys, *_without(gone, self.offsets, self.times, self.values), self.histograms)


def references(indexes: Array) -> Array:
    """Return the values that refer to the histograms with these indexes."""
    return (indexes.astype(np.int64) | _REFERENCE).view(np.float64)


def is_reference(values: Array) -> Array:
    """Return which values refer to a histogram."""
    return np.asarray(values.view(np.int64) >> 48 == _REFERENCE >> 48)


def referenced(values: Array) -> Array:
    """Return the histogram indexes of references."""
    return values.view(np.int64) ^ _REFERENCE


def only_floats(values: Array) -> Array:
    """Return floats from an outside source, with an ordinary NaN in place of any NaN that looks like a reference."""
    return np.where(marked, np.nan, values) if (marked := is_reference(values)).any() else values


def pooled(runs: Iterable[SampleRun], pool: list[bytes]) -> list[SampleRun]:
    """Append the histograms that the runs refer to to ``pool``, and return runs that refer to it."""
    found = []
    for run in runs:
        values = run.values
        if run.histograms and len(places := np.flatnonzero(is_reference(values))):
            pool += [run.histograms[each] for each in referenced(values[places]).tolist()]
            values = values.copy()
            values[places] = references(np.arange(len(pool) - len(places), len(pool)))
        found.append(run._replace(values=values, histograms=pool))
    return found


def make_batch(samples: Iterable[tuple[bytes, int, float | bytes]]) -> SampleBatch:
    """Build a batch from (key, timestamp, value) tuples, where a value is a float or a serialized histogram.

    Out-of-range timestamps are clamped, and rejected later.
    """
    keys, times, values, histograms = list[bytes](), [], [], dict[int, bytes]()
    for key, at_ms, value in samples:
        if isinstance(value, bytes):
            histograms[len(keys)] = value
        keys.append(key)
        times.append(max(-1, min(at_ms, FOREVER)))
        values.append(0.0 if isinstance(value, bytes) else value)
    floats = only_floats(np.array(values, float))
    floats[[*histograms]] = references(np.arange(len(histograms)))
    ids = np.arange(len(keys), dtype=np.int32)
    return SampleBatch(keys, SampleRun(ids, np.array(times, np.int64), floats, [*histograms.values()]))


def rows_of(offsets: Array) -> Array:
    return np.repeat(np.arange(len(offsets) - 1, dtype=np.int32), np.diff(offsets))


def offsets_of(counts: Array) -> Array:
    """Return the offsets of rows with the given sample counts."""
    return np.concatenate([[0], np.cumsum(counts, dtype=np.int64)])


def count(runs: Iterable[SampleRun], row_of: Array, span: TimeSpan, most: int = FOREVER) -> Array:
    """Count each row's samples between the ends of ``span``. More than ``most`` in total raises `TooManySamples`."""
    counts, total = np.zeros(row_of.max(initial=-1) + 1, np.int64), 0
    for run in runs:
        total += kernels.count_rows(run.ids, run.times, isinstance(run, OrderedRun), row_of, *span[:2], counts)
        if total > most:
            raise TooManySamples(most)
    return counts


def count_duplicates(series: Array, times: Array) -> int:
    """Return how many samples repeat the series number (int64) and the timestamp of another."""
    if (series[1:] > series[:-1]).all():
        return 0
    hashes = np.sort(series * 0x1E3779B97F4A7C15 + times)  # Sorting one column is much faster than sorting by two.
    if (hashes[1:] != hashes[:-1]).all():
        return 0
    order = np.lexsort((times, series))
    return int(np.count_nonzero((np.diff(series[order]) == 0) & (np.diff(times[order]) == 0)))


def gather(
    runs: Sequence[SampleRun],
    replacing: Sequence[SampleRun],
    row_of: Array,
    span: TimeSpan = TimeSpan(),  # noqa: B008 - immutable
    most: int = FOREVER,
    *,
    cores: int = CORES,
) -> SeriesSet:
    """Collect samples by row, sorted and without duplicates. The result has no keys.

    Of several samples with the same row and timestamp, the last in ``replacing`` wins. If there is none, the largest
    value in ``runs`` wins.
    """
    pool: list[bytes] = []
    runs, replacing = pooled(runs, pool), pooled(replacing, pool)
    offsets = offsets_of(count([*runs, *replacing], row_of, span, most))
    times, values, free = np.empty(offsets[-1], np.int64), np.empty(offsets[-1]), offsets[:-1].copy()
    newest, replaced_from = np.full(len(free), -FOREVER), free.copy()

    def copy(first: int, end: int) -> None:
        rows = row_of if end - first == len(free) else np.where((row_of >= first) & (row_of < end), row_of, -1)
        for some in (runs, replacing):
            replaced_from[first:end] = free[first:end]
            for run in some:
                kernels.scatter(*run[:3], isinstance(run, OrderedRun), rows, *span[:2], free, newest, times, values)

    in_parts(copy, offsets, cores)
    disordered = newest == kernels.DISORDERED
    if not disordered.any():
        return SeriesSet([], offsets, times, values, pool)
    lengths = np.diff(offsets)
    places = np.flatnonzero(np.repeat(disordered, lengths))
    rows = np.repeat(np.flatnonzero(disordered), lengths[disordered])
    replaces = places >= replaced_from[rows]
    ranks = (np.where(replaces, places, _rank(values[places], pool)), replaces) if runs else ()
    order = places[np.lexsort((*ranks, times[places], rows))]
    times[places], values[places] = times[order], values[order]
    beaten = places[:-1][(np.diff(times[places]) == 0) & (np.diff(rows) == 0)]
    return SeriesSet([], *_without(beaten, offsets, times, values), pool)


def union(batches: Sequence[SampleBatch], *, last_wins: bool = False) -> SeriesSet:
    """Merge batches into one set without duplicate series or samples. By default, the largest value wins."""
    rows: dict[bytes, int] = {}
    runs = []
    for keys, run in batches:
        renumbered = np.array([rows.setdefault(key, len(rows)) for key in keys], np.int32)
        runs.append(SampleRun(renumbered[run.ids], *run[1:]))
    found = gather(*(([], runs) if last_wins else (runs, [])), np.arange(len(rows), dtype=np.int32))
    return found._replace(keys=[*rows])


def pack_run(run: SampleRun) -> bytes:
    """Encode a run for the log: values, timestamp deltas and ID deltas, little endian, in one LZ4 block."""
    times, ids = run.times.copy(), run.ids.copy()
    times[1:] -= run.times[:-1]
    ids[1:] -= run.ids[:-1]
    return bytes(cramjam.lz4.compress_block(b"".join([run.values.data, times.data, ids.data])))


def unpack_run(data: bytes) -> SampleRun:
    """Decode a run encoded by `pack_run`."""
    ids, times, values, _ = unpack_steps(data)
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


def _rank(values: Array, histograms: Sequence[bytes]) -> Array:
    """Return sort keys for the total order: the stale marker, NaN, histograms by their checksum, and numbers."""
    bits, lowest = values.view(np.int64), np.iinfo(np.int64).min
    nan = np.where(bits == STALE_BITS, lowest, lowest + 1 + (bits & (2**52 - 1)) // 2)
    if histograms:
        marked = is_reference(values)
        nan[marked] = [lowest + 2**51 + 1 + crc32(histograms[each]) for each in referenced(values[marked]).tolist()]
    return np.where(np.isnan(values), nan, np.where(bits < 0, bits ^ (2**63 - 1), bits))
