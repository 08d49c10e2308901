"""A region's replicated state machine. All replicas have the same samples, but each chooses its own file layout."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec
import numpy as np

from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.storage import commands
from plasmacloud.flaredb.storage.blocks import SampleBlock
from plasmacloud.flaredb.storage.commands import OUTDATED, Selection
from plasmacloud.flaredb.storage.kernels import Array, decode_deltas
from plasmacloud.flaredb.storage.samples import SampleRun, SeriesSet, count, gather, unpack_steps
from plasmacloud.flaredb.storage.series_table import GONE, LabelColumns, SeriesTable

_CHUNK_SAMPLES: Final = 1 << 18
_SERIES_AS_SAMPLES: Final = 20
"""How many samples the labels of one series count as towards a query's limit."""


class Tombstone(msgspec.Struct, frozen=True):
    """A deletion at a log index, kept until no chunk or block predates it. ``ids`` holds int32 series IDs."""

    index: int
    ids: bytes
    start: int
    end: int

    def hits(self, as_of: int, start: int, end: int) -> bool:
        """Return whether the deletion may affect data as of log index ``as_of`` in the given time range."""
        return as_of < self.index and start <= self.end and self.start <= end


class HeadChunk(NamedTuple):
    """In-memory samples in arrival order, all written at or before log index ``as_of``."""

    run: SampleRun
    as_of: int
    start: int
    end: int


class RegionView(NamedTuple):
    """A snapshot of a region that another thread can read."""

    columns: LabelColumns
    slots: Array
    chunks: tuple[HeadChunk, ...]
    blocks: tuple[SampleBlock, ...]
    tombstones: tuple[Tombstone, ...]
    floor_ms: int

    def select(self, selection: Selection) -> SeriesSet:
        """Return the selected series. May raise `TooManySamples`, `BadData` or `DamagedReplica`."""
        first, end = selection.slots
        fits = self.columns.match(selection.selectors, len(self.slots)) & (self.slots >= first) & (self.slots < end)
        wanted, row_of = np.flatnonzero(fits), np.full(len(fits), -1, np.int32)
        row_of[wanted] = np.arange(len(wanted))
        span = max(selection.start, self.floor_ms), selection.end
        if selection.keys_only:
            found = wanted[count(self.runs(span, wanted), row_of, span) > 0]
            offsets, times, values = np.zeros(len(found) + 1, np.int64), np.empty(0, np.int64), np.empty(0)
        else:
            offsets, times, values = gather(lambda ids: self.runs(span, ids), row_of, span, selection.most)
            filled = np.diff(offsets) > 0
            found, offsets = wanted[filled], np.append(offsets[:-1][filled], offsets[-1])
        if len(found) * _SERIES_AS_SAMPLES > selection.most:
            raise TooManySamples(selection.most)
        return SeriesSet([self.columns.keys[each] for each in found.tolist()], offsets, times, values)

    def runs(self, span: tuple[int, int], wanted: Array | None = None) -> Iterator[SampleRun]:
        """Yield the runs that may contain samples of this time span and these IDs, with deletions applied."""
        if wanted is not None and not len(wanted):
            return
        for block in self.blocks:
            if block.info.start <= span[1] and span[0] <= block.info.end:
                yield from self._living(block.runs(wanted), block.info.as_of, span)
        for chunk in self.chunks:
            if chunk.start <= span[1] and span[0] <= chunk.end:
                yield from self._living([chunk.run], chunk.as_of, span)

    def oldest_since(self, index: int) -> int | None:
        """Return a lower bound on the timestamps written after a log index, or None if nothing was written."""
        starts = [block.info.start for block in self.blocks if block.info.written > index]
        return min(starts + [chunk.start for chunk in self.chunks if chunk.as_of > index], default=None)

    def _living(self, runs: Iterable[SampleRun], as_of: int, span: tuple[int, int]) -> Iterator[SampleRun]:
        for run in runs:
            for each in self.tombstones:
                if each.hits(as_of, *span):
                    meant = np.isin(run.ids, np.frombuffer(each.ids, np.int32))
                    run = run.take(~(meant & (run.times >= each.start) & (run.times <= each.end)))
            yield run


class RegionData:
    """The mutable state of a region. It is not thread-safe; other threads use a `view`."""

    def __init__(self, series: SeriesTable) -> None:
        self.series = series
        self.chunks: list[HeadChunk] = []
        self.blocks: list[SampleBlock] = []
        self.tombstones: list[Tombstone] = []
        self.floor_ms = 0
        self.frozen = False
        self._open = _empty_run(0)  # the part visible to views never changes
        self._open_samples = self._written = 0

    @property
    def head_samples(self) -> int:
        """The number of samples that are not yet in a block."""
        return self._open_samples + sum(len(chunk.run.ids) for chunk in self.chunks)

    def apply(self, index: int, data: bytes) -> bytes:
        """Apply a command from the Raft log and return its result."""
        series = self.series
        if self.frozen:
            return OUTDATED
        match command := commands.decode_command(data):
            case commands.AppendSamples():
                return self._append(index, unpack_steps(command.run))
            case commands.RegisterSeries():
                return self._register(command)
            case commands.DeleteSamples(keys, start, end):
                self.close_chunk()
                ids = np.array([series.ids[key] for key in keys if key in series.ids], np.int32)
                self.tombstones.append(Tombstone(index, ids.tobytes(), start, end))
                if start <= self.floor_ms:
                    series.remove(np.unique(ids[series.newest[ids] <= end]))
            case commands.ExpireSamples(floor_ms):
                self.floor_ms = max(self.floor_ms, floor_ms)
                series.remove(np.flatnonzero((series.newest != GONE) & (series.newest < self.floor_ms)))
            case commands.FreezeRegion():
                self.frozen = True
        return b""

    def view(self) -> RegionView:
        """Return a snapshot of the current state."""
        slots, chunks = self.series.slots[: len(self.series.keys)].copy(), (*self.chunks, *self._open_chunk())
        return RegionView(self.series.columns, slots, chunks, (*self.blocks,), (*self.tombstones,), self.floor_ms)

    def close_chunk(self) -> None:
        """Close the current chunk, so that later samples go into a new one."""
        self.chunks += self._open_chunk()
        self._open, self._open_samples = _empty_run(0), 0

    def _open_chunk(self) -> list[HeadChunk]:
        run = self._open.take(slice(self._open_samples))
        return [HeadChunk(run, self._written, int(run.times.min()), int(run.times.max()))] if self._open_samples else []

    def _append(self, index: int, steps: SampleRun) -> bytes:
        if self._open_samples + len(steps.ids) > len(self._open.ids):
            size = max(len(steps.ids), min(_CHUNK_SAMPLES, 4 * len(self._open.ids) + 256))
            self.close_chunk()
            self._open = _empty_run(size)
        ids, times, values = self._open.take(slice(self._open_samples, self._open_samples + len(steps.ids)))
        if not decode_deltas(steps.ids, steps.times, GONE, self.series.newest, ids, times):
            return OUTDATED
        values[:] = steps.values
        self._open_samples += len(ids)
        self._written = index
        return int(self.floor_ms).to_bytes(8) if self.floor_ms else b""

    def _register(self, command: commands.RegisterSeries) -> bytes:
        series, room, ids = self.series, command.most - self.series.count(*command.slots), []
        for key in command.keys:
            number = series.ids.get(key, -1)
            if number < 0 and room > 0:
                number, room = series.add(key, command.at_ms), room - 1
            ids.append(number)
        return np.array(ids, np.int32).tobytes()


def _empty_run(size: int) -> SampleRun:
    return SampleRun(np.empty(size, np.int32), np.empty(size, np.int64), np.empty(size))
