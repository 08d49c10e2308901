"""Samples as columns: in any order (`SampleRun`), or series by series (`SeriesSet`)."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import cramjam
import numpy as np
import pyarrow as pa

from plasmacloud.flaredb.errors import TooMuch
from plasmacloud.flaredb.storage import kernels
from plasmacloud.flaredb.storage.kernels import STALE_BITS, Array
from plasmacloud.flaredb.storage.key_index import PackedKeys
from plasmacloud.flaredb.storage.parallel import CORES, in_parts

FOR_EVER: Final = 2**62
STALE: Final = float(np.array([STALE_BITS]).view(np.float64)[0])


class SampleRun(NamedTuple):
    """int32, milliseconds as int64, and float64."""

    ids: Array
    times: Array
    values: Array

    def take(self, which: Array | slice) -> "SampleRun":
        """Some of its samples, in their order."""
        return type(self)(self.ids[which], self.times[which], self.values[which])


class OrderedRun(SampleRun):
    """By ID and time, each sample once. It is read series by series, not sample by sample."""


class SampleBatch(NamedTuple):
    """What is written. The IDs of ``run`` are places in ``keys``, which need not be checked or different."""

    keys: list[bytes]
    run: SampleRun


class PackedBatch(NamedTuple):
    """A `SampleBatch` without an object for each key."""

    keys: PackedKeys
    run: SampleRun


class SeriesSet(NamedTuple):
    """What is read. The samples of ``keys[n]`` are those from ``offsets[n]`` to ``offsets[n + 1]``, in rising time."""

    keys: list[bytes]
    offsets: Array
    times: Array
    values: Array

    def as_batch(self) -> SampleBatch:
        """To be written elsewhere."""
        return SampleBatch(self.keys, SampleRun(rows_of(self.offsets), self.times, self.values))

    def each(self) -> Iterator[tuple[bytes, Array, Array]]:
        """Key, times and values of those that have samples."""
        for key, first, end in zip(self.keys, self.offsets.tolist(), self.offsets[1:].tolist(), strict=False):
            if first < end:
                yield key, self.times[first:end], self.values[first:end]

    def rows(self, first: int, end: int) -> "SeriesSet":
        """Some of its series, without a copy of their samples."""
        offsets = self.offsets[first : end + 1]
        samples = slice(offsets[0], offsets[-1])
        return SeriesSet(self.keys[first:end], offsets - offsets[0], self.times[samples], self.values[samples])

    def without_stale(self) -> "SeriesSet":
        """Ranges do not see the markers."""
        gone = np.flatnonzero(self.values.view(np.int64) == STALE_BITS)
        return SeriesSet(self.keys, *_without(gone, self.offsets, self.times, self.values))


def make_batch(samples: Iterable[tuple[bytes, int, float]]) -> SampleBatch:
    """Of key, time and value. Times that no int64 holds become ones that are refused."""
    keys, times, values = [], [], []
    for key, at_ms, value in samples:
        keys.append(key)
        times.append(max(-1, min(at_ms, FOR_EVER)))
        values.append(value)
    return SampleBatch(
        keys, SampleRun(np.arange(len(keys), dtype=np.int32), np.array(times, np.int64), np.array(values, float))
    )


def large_array(size: int, kind: type[np.int64 | np.float64]) -> Array:
    """Not filled. Arrow's allocator keeps its pages for a moment, where the kernel would zero new ones each time."""
    return np.frombuffer(pa.allocate_buffer(8 * size), kind)


def rows_of(offsets: Array) -> Array:
    """Of each sample."""
    return np.repeat(np.arange(len(offsets) - 1, dtype=np.int32), np.diff(offsets))


def offsets_of(counts: Array) -> Array:
    """Of rows with so many samples."""
    return np.concatenate([[0], np.cumsum(counts, dtype=np.int64)])


def count(runs: Iterable[SampleRun], row_of: Array, span: tuple[int, int], most: int = FOR_EVER) -> Array:
    """The samples of each row; ``span`` has both its ends. Raises `TooMuch`."""
    counts, total = np.zeros(row_of.max(initial=-1) + 1, np.int64), 0
    for run in runs:
        total += kernels.count_rows(run.ids, run.times, isinstance(run, OrderedRun), row_of, *span, counts)
        if total > most:
            raise TooMuch(most)
    return counts


def gather(
    runs: Callable[[Array], Iterable[SampleRun]],
    row_of: Array,
    span: tuple[int, int] = (0, FOR_EVER),
    most: int = FOR_EVER,
    *,
    cores: int = CORES,
) -> tuple[Array, Array, Array]:
    """Offsets, times and values, each sample once. ``runs`` gets IDs, and must give the same samples of them each
    time."""
    offsets = offsets_of(count(runs(np.flatnonzero(row_of >= 0)), row_of, span, most))
    times, values, free = large_array(offsets[-1], np.int64), large_array(offsets[-1], np.float64), offsets[:-1].copy()
    newest = np.full(len(free), -FOR_EVER)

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
    """By ID and time, each sample once. ``series``: more than any ID."""
    offsets, times, values = gather(lambda _: runs, np.arange(series, dtype=np.int32), (start, FOR_EVER), cores=1)
    return SampleRun(rows_of(offsets), times, values)


def union(batches: Sequence[SampleBatch]) -> SeriesSet:
    """Each series and each sample once."""
    rows: dict[bytes, int] = {}
    runs = []
    for keys, run in batches:
        renumbered = np.array([rows.setdefault(key, len(rows)) for key in keys], np.int32)
        runs.append(run._replace(ids=renumbered[run.ids]))
    return SeriesSet([*rows], *gather(lambda _: runs, np.arange(len(rows), dtype=np.int32)))


def pack_run(run: SampleRun) -> bytes:
    """For the log: values, steps of time, steps of ID; little endian, in one block of LZ4."""
    times, ids = run.times.copy(), run.ids.copy()
    times[1:] -= run.times[:-1]
    ids[1:] -= run.ids[:-1]
    return bytes(cramjam.lz4.compress_block(b"".join([run.values.data, times.data, ids.data])))


def unpack_run(data: bytes) -> SampleRun:
    """What `pack_run` has made."""
    ids, times, values = unpack_steps(data)
    return SampleRun(ids.cumsum(dtype=np.int32), times.cumsum(), values)


def unpack_steps(data: bytes) -> SampleRun:
    """The same, with IDs and times still as steps."""
    plain = bytes(cramjam.lz4.decompress_block(data))
    size = len(plain) // 20
    ids, times = np.frombuffer(plain, np.int32, size, 16 * size), np.frombuffer(plain, np.int64, size, 8 * size)
    return SampleRun(ids, times, np.frombuffer(plain, np.float64, size))


def _without(gone: Array, offsets: Array, times: Array, values: Array) -> tuple[Array, Array, Array]:
    if not len(gone):
        return offsets, times, values
    return offsets - np.searchsorted(gone, offsets), np.delete(times, gone), np.delete(values, gone)


def _rank(values: Array) -> Array:
    """A total order, with NaN below all numbers and the stale marker below that."""
    bits, lowest = values.view(np.int64), np.iinfo(np.int64).min
    nan = np.where(bits == STALE_BITS, lowest, lowest + (bits & (2**52 - 1)))
    return np.where(np.isnan(values), nan, np.where(bits < 0, bits ^ (2**63 - 1), bits))
