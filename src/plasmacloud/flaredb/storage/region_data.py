"""A region's replicated state machine. All replicas have the same samples, but each chooses its own file layout."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
import numpy as np

from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.labels import SLOTS
from plasmacloud.flaredb.records import Tenant
from plasmacloud.flaredb.storage import commands
from plasmacloud.flaredb.storage.blocks import SampleBlock
from plasmacloud.flaredb.storage.commands import FENCED, OUTDATED, Selection
from plasmacloud.flaredb.storage.kernels import cross_off, decode_deltas
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.parallel import CORES, in_threads
from plasmacloud.flaredb.storage.samples import (
    FOREVER,
    SampleRun,
    SeriesSet,
    TimeSpan,
    gather,
    is_reference,
    only_floats,
    pooled,
    unpack_steps,
)
from plasmacloud.flaredb.storage.series_table import GONE, LabelColumns, SeriesTable

HISTOGRAM_AS_SAMPLES: Final = 30
"""How many float samples a native histogram counts as towards limits on memory."""
_GROUPS_AT_ONCE: Final = 16
_CHUNK_SAMPLES: Final = 1 << 18
_NO_SPAN: Final = 0, FOREVER, -FOREVER
"""The number of samples scanned so far in a new chunk, and their first and last time."""
SERIES_AS_SAMPLES: Final = 20
"""How many samples the labels of one series count as towards a query's limit."""


class Tombstone(msgspec.Struct, frozen=True):
    """A deletion at a log index, kept until no chunk or block predates it. ``ids`` are int32, or None for all."""

    index: int
    ids: bytes | None
    start: int
    end: int

    def hits(self, as_of: int, start: int, end: int) -> bool:
        """Return whether the deletion may affect data as of log index ``as_of`` in the given time range."""
        return as_of < self.index and start <= self.end and self.start <= end


class SplitFence(msgspec.Struct, frozen=True):
    """The slot from which a later region may have newer samples. ``version`` is the log index that last set it."""

    end_slot: int = SLOTS
    version: int = -1


class HeadChunk(NamedTuple):
    """In-memory samples in arrival order, all written at or before log index ``as_of``. See `BlockInfo`."""

    run: SampleRun
    as_of: int
    start: int
    end: int
    replaces: bool


class Extent(NamedTuple):
    """The time before which samples have expired, and bounds on the stored ones, which may have been imported since."""

    expired_ms: int = 0
    oldest_ms: int = 0
    newest_ms: int = 0


class RegionView(NamedTuple):
    """A snapshot of a region that another thread can read.

    ``ids`` may also have series that are newer than it, and ``newest`` may reflect later samples and removals.
    """

    columns: LabelColumns
    ids: dict[bytes, int]
    slots: Array
    newest: Array
    chunks: tuple[HeadChunk, ...]
    blocks: tuple[SampleBlock, ...]
    tombstones: tuple[Tombstone, ...]
    floor_ms: int
    descriptor: Tenant | None = None

    def select(self, selection: Selection) -> SeriesSet:
        """Return the selected series. May raise `TooManySamples`, `BadData` or `DamagedReplica`."""
        if self.descriptor is not None and selection.epoch is not None and selection.epoch < self.descriptor.epoch:
            raise commands.OutdatedEpoch(self.descriptor)
        first, end = selection.slots
        wanted = self.columns.match(selection.selectors, len(self.slots)) & (self.slots >= first) & (self.slots < end)
        if selection.keys is not None:
            listed = np.zeros(len(wanted) + 1, bool)
            listed[[min(self.ids.get(key, -1), len(wanted)) for key in selection.keys]] = True
            wanted &= listed[:-1]
        span = TimeSpan(max(selection.start, self.floor_ms), selection.end, selection.every, selection.width)
        if selection.keys_only:
            wanted &= self.newest >= span.start
            span, label = TimeSpan(span.start, span.end), selection.one_per
            ids = np.flatnonzero(self._present(wanted, span)) if label is None else self._one_per(label, wanted, span)
            found = SeriesSet([], np.zeros(len(ids) + 1, np.int64), np.empty(0, np.int64), np.empty(0))
        else:
            ids, found = self.read(wanted, span, selection.most)
        if len(ids) * SERIES_AS_SAMPLES > selection.most:
            raise TooManySamples(selection.most)
        return found._replace(keys=[self.columns.keys[each] for each in ids.tolist()])

    def read(self, wanted: Array, span: TimeSpan, most: int, cores: int = CORES) -> tuple[Array, SeriesSet]:
        """Return those IDs of the mask ``wanted`` that have samples in the span, and their samples without keys."""
        if not self.tombstones:
            self._check_size(np.flatnonzero(wanted), span, most)
        runs, left = (list[SampleRun](), list[SampleRun]()), most
        for source, run in self._runs(wanted, span, cores):
            runs[source.replaces].append(run)
            left -= len(run.ids) if isinstance(source, SampleBlock) else 0
            left -= HISTOGRAM_AS_SAMPLES * int(is_reference(run.values).sum()) if run.histograms else 0
            if left < 0:
                del runs  # The traceback would keep them in memory.
                raise TooManySamples(most)
        ids, row_of = np.flatnonzero(wanted), np.full(len(wanted), -1, np.int32)
        row_of[ids] = np.arange(len(ids))
        found = gather(*runs, row_of, span, most, cores=cores)
        filled = np.diff(found.offsets) > 0
        return ids[filled], found._replace(offsets=np.append(found.offsets[:-1][filled], found.offsets[-1]))

    def oldest_since(self, index: int) -> int | None:
        """Return a lower bound on the timestamps written after a log index, or None if nothing was written."""
        starts = [block.info.start for block in self.blocks if block.info.written > index]
        return min(starts + [chunk.start for chunk in self.chunks if chunk.as_of > index], default=None)

    def _check_size(self, ids: Array, span: TimeSpan, most: int) -> None:
        """Raise `TooManySamples` before anything is decoded, if the blocks' indexes already show too many."""
        left = most
        for block in self.blocks if len(ids) else ():
            if block.info.start <= span.end and span.start <= block.info.end:
                left -= block.least_samples(ids, span)
                if left < 0:
                    raise TooManySamples(most)

    def _one_per(self, label: str, wanted: Array, span: TimeSpan) -> Array:
        """Return one wanted ID with samples in the span for each value of a label.

        Each value's latest wanted series usually qualifies. Only if it does not, the value's other series are examined.
        """
        codes, latest = self.columns.codes(label, len(wanted))
        chosen, candidates = np.full(len(latest), -1), np.zeros(len(wanted), bool)
        if (latest >= len(wanted)).any() or not wanted[latest].all():
            ids, latest = np.flatnonzero(wanted), chosen.copy()
            latest[codes.take(ids)] = ids
            latest = latest[latest >= 0]
        candidates[latest] = True
        ids = np.flatnonzero(self._present(candidates, span))
        chosen[codes[ids]] = ids
        if len(ids) < len(latest):
            others = np.flatnonzero(wanted & ~candidates)
            candidates = np.zeros(len(wanted), bool)
            candidates[others[(chosen < 0).take(codes.take(others))]] = True
            ids = np.flatnonzero(self._present(candidates, span))
            chosen[codes.take(ids)] = ids
        return np.sort(chosen[chosen >= 0])

    def _present(self, wanted: Array, span: TimeSpan) -> Array:
        """Return which IDs have samples in the span. Only blocks at its edges or with deletions are decoded."""
        missing, unsure = wanted.copy(), []

        def search(part: RegionView, among: Array) -> None:
            left = int(np.count_nonzero(missing))
            for _, run in part._runs(among, span, CORES):
                if not (left := cross_off(run.ids, run.times, span.start, span.end, left, missing.view(np.uint8))):
                    break

        search(self._replace(blocks=(), chunks=self.chunks[::-1]), wanted)
        for block in reversed(self.blocks):
            info = block.info
            if info.end < span.start or span.end < info.start or not missing.any():
                continue
            there = block.series(len(wanted))
            deleted = any(each.hits(info.as_of, info.start, info.end) for each in self.tombstones)
            if there is None or deleted or info.start < span.start or span.end < info.end:
                unsure.append(block)
            else:
                missing &= ~there
        for block in unsure:
            there = block.series(len(wanted))
            search(self._replace(blocks=(block,), chunks=()), missing.copy() if there is None else missing & there)
        return wanted & ~missing

    def _runs(self, wanted: Array, span: TimeSpan, cores: int) -> Iterator[tuple[SampleBlock | HeadChunk, SampleRun]]:
        """Yield runs with deletions applied, in the order of writing. Runs from memory may have unwanted samples."""
        if not len(ids := np.flatnonzero(wanted)):
            return
        blocks = [each for each in self.blocks if each.info.start <= span.end and span.start <= each.info.end]
        blocks.sort(key=lambda each: each.info.written if each.replaces else each.info.start)
        groups = [(block, number) for block in blocks for number in block.groups(ids, span)]
        for at in range(0, len(groups), _GROUPS_AT_ONCE):
            some = groups[at : at + _GROUPS_AT_ONCE]
            runs = in_threads(lambda group: group[0].read(group[1], wanted, span), some, cores)
            for (block, _), run in zip(some, runs, strict=True):
                yield block, self._living(run, block.info.as_of, span)
        for chunk in self.chunks:
            if chunk.start <= span.end and span.start <= chunk.end:
                run = chunk.run
                if span.every or run.histograms:
                    run = run.take(np.flatnonzero(wanted[run.ids]))
                    run = run.take(span.contains(run.times))
                yield chunk, self._living(run, chunk.as_of, span)

    def _living(self, run: SampleRun, as_of: int, span: TimeSpan) -> SampleRun:
        for each in self.tombstones:
            if each.hits(as_of, span.start, span.end):
                meant = each.ids is None or np.isin(run.ids, np.frombuffer(each.ids, np.int32))
                run = run.take(~(meant & (run.times >= each.start) & (run.times <= each.end)))
        return run


class RegionData:
    """The mutable state of a region. It is not thread-safe; other threads use a `view`.

    ``floor_ms`` is the cheap form of a deletion of all older samples, which lasts until such a sample is written again.
    ``expired_ms`` is the highest floor so far.
    """

    def __init__(self, series: SeriesTable) -> None:
        self.series = series
        self.chunks: list[HeadChunk] = []
        self.blocks: list[SampleBlock] = []
        self.tombstones: list[Tombstone] = []
        self.floor_ms = self.expired_ms = 0
        self.descriptor: Tenant | None = None
        self.fence = SplitFence()
        self.frozen = self.last_wins = False
        self._open = _empty_run(0)  # the part visible to views never changes
        self._open_histograms: list[bytes] = []  # only appended to
        self._open_samples = self._written = 0
        self._open_span = _NO_SPAN

    @property
    def epoch(self) -> int:
        return 0 if self.descriptor is None else self.descriptor.epoch

    @property
    def head_samples(self) -> int:
        """The number of samples that are not yet in a block."""
        histograms = len(self._open_histograms) + sum(len(chunk.run.histograms) for chunk in self.chunks)
        return self._open_samples + sum(len(chunk.run.ids) for chunk in self.chunks) + HISTOGRAM_AS_SAMPLES * histograms

    def apply(self, index: int, data: bytes) -> bytes:
        """Apply a command from the Raft log and return its result."""
        series = self.series
        match command := commands.decode_command(data):
            case commands.DescribeTenant(descriptor):
                if descriptor.epoch > self.epoch:
                    self.descriptor = descriptor
                return commands.encode(self.descriptor)
            case commands.AppendSamples() if command.epoch < self.epoch:
                return commands.LATER_EPOCH + commands.encode(self.descriptor)
            case _ if self.frozen:
                return OUTDATED
            case commands.AppendSamples():
                return self._admit(index, command)
            case commands.RegisterSeries():
                limit = SLOTS if command.lifts == self.fence.version else self.fence.end_slot
                self.fence = SplitFence(min(command.slots[1], limit), index)
                return self._register(command) if command.keys else index.to_bytes(8)
            case commands.DeleteSamples(keys, start, end):
                self.close_chunk()
                ids = np.array([series.ids[key] for key in keys if key in series.ids], np.int32)
                self.tombstones.append(Tombstone(index, ids.tobytes(), start, end))
                if start <= self.floor_ms:
                    series.remove(np.unique(ids[series.newest[ids] <= end]))
            case commands.ExpireSamples(floor_ms):
                self.floor_ms = max(self.floor_ms, floor_ms)
                series.remove(np.flatnonzero((series.newest != GONE) & (series.newest < self.floor_ms)))
                self.expired_ms = max(self.expired_ms, floor_ms)
                return int(self.expired_ms).to_bytes(8)
            case commands.FreezeRegion():
                self.frozen = True
        return b""

    def view(self) -> RegionView:
        """Return a snapshot of the current state."""
        slots, chunks = self.series.slots[: len(self.series.keys)].copy(), (*self.chunks, *self._open_chunk())
        columns, ids, newest = self.series.columns, self.series.ids, self.series.newest[: len(slots)]
        return RegionView(
            columns, ids, slots, newest, chunks, (*self.blocks,), (*self.tombstones,), self.floor_ms, self.descriptor
        )

    def extent(self) -> Extent:
        spans = [(each.start, each.end) for each in (*self.chunks, *self._open_chunk())]
        spans += [(each.info.start, each.info.end) for each in self.blocks]
        starts, ends = zip(*spans, (FOREVER, 0), strict=True)
        return Extent(int(self.expired_ms), int(max(self.floor_ms, min(starts))), int(max(ends)))

    def close_chunk(self) -> None:
        """Close the current chunk, so that later samples go into a new one."""
        self.chunks += self._open_chunk()
        self._open, self._open_histograms, self._open_samples = _empty_run(0), [], 0
        self._open_span = _NO_SPAN

    def _open_chunk(self) -> list[HeadChunk]:
        if not self._open_samples:
            return []
        run = self._open.take(slice(self._open_samples))._replace(histograms=self._open_histograms or ())
        scanned, start, end = self._open_span
        if len(new := run.times[scanned:]):
            start, end = min(start, int(new.min())), max(end, int(new.max()))
            self._open_span = self._open_samples, start, end
        return [HeadChunk(run, self._written, start, end, self.last_wins)]

    def _admit(self, index: int, command: commands.AppendSamples) -> bytes:
        steps = unpack_steps(command.run)._replace(histograms=command.histograms)
        if command.last_wins and not self.last_wins:
            self.close_chunk()
            self.last_wins = True
        if command.epoch and self.floor_ms and (steps.times.cumsum() < self.floor_ms).any():
            self.close_chunk()
            self.tombstones.append(Tombstone(index, None, 0, self.floor_ms - 1))
            self.floor_ms = 0
        result = self._append(index, steps)
        return FENCED + result if command.end_slot > self.fence.end_slot and result != OUTDATED else result

    def _append(self, index: int, steps: SampleRun) -> bytes:
        if self._open_samples + len(steps.ids) > len(self._open.ids):
            size = max(len(steps.ids), min(_CHUNK_SAMPLES, 4 * len(self._open.ids) + 256))
            self.close_chunk()
            self._open = _empty_run(size)
        ids, times, values, _ = self._open.take(slice(self._open_samples, self._open_samples + len(steps.ids)))
        if not decode_deltas(steps.ids, steps.times, GONE, self.series.newest, ids, times):
            return OUTDATED
        values[:] = pooled([steps], self._open_histograms)[0].values if steps.histograms else only_floats(steps.values)
        self._open_samples += len(ids)
        self._written = index
        return int(self.floor_ms).to_bytes(8) if self.floor_ms else b""

    def _register(self, command: commands.RegisterSeries) -> bytes:
        series, room, ids = self.series, command.most - self.series.count(*command.slots, command.active_ms), []
        for key in command.keys:
            number = series.ids.get(key, -1)
            if number < 0 and room > 0:
                number, room = series.add(key, command.at_ms), room - 1
            ids.append(number)
        return np.array(ids, np.int32).tobytes()


def _empty_run(size: int) -> SampleRun:
    return SampleRun(np.empty(size, np.int32), np.empty(size, np.int64), np.empty(size))
