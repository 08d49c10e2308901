"""The source's end: cuts the guest's writes into rounds.

Under the write lock, a round opens a view of the written volumes and replaces their lists of written ranges. It is
therefore one point in the order of all writes. The guest never waits for the other site: a list that grows too long is
dropped, and a view that lacks space fails.

A volume without a list *catches up*. Both sites record a checkpoint at the same round, so they can differ only in the
chunks that one of them has written since. Those are compared by hash.
"""

import errno
import itertools
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.moment import VolumeView
from plasmacloud.vmc.storage.builtin.engine.pacing import yield_to_guests
from plasmacloud.vmc.storage.builtin.files.block_crcs import BLOCK_BYTES
from plasmacloud.vmc.storage.builtin.sites.parts import (
    Pages,
    Write,
    hash_chunks,
    new_checkpoint,
    pack,
    skip_copied,
    writes_of,
    written_since,
)
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import (
    CHUNK_BYTES,
    REGION_BYTES,
    Range,
    chunk_range,
    chunks_of,
    runs,
    sparse_parts,
)
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock
from plasmacloud.vmc.storage.shared.images.rounds import PART_BYTES
from plasmacloud.vmc.storage.shared.nbd.wire import Operation

MAX_RANGES = 1 << 17
"""A list of this length takes about 12 MiB."""
_CHECKPOINT_S: Final = 300.0
"""Checkpoints are rare, because the next write to each region then waits for a sync of the change log."""


class WrittenRanges:
    """The ranges of a volume that were written since a round began."""

    def __init__(self) -> None:
        self.lengths: dict[int, int] = {}
        self.has_overflowed = False

    def note(self, writes: Sequence[Operation]) -> None:
        lengths = self.lengths
        for _, _, offset, length, _ in writes:
            if length > lengths.get(offset, 0):
                lengths[offset] = length
        if len(lengths) > MAX_RANGES:
            self.has_overflowed = True
            lengths.clear()

    def merged(self) -> list[Range]:
        merged: list[Range] = []
        end = -1
        for offset in sorted(self.lengths):
            start = merged.pop()[0] if offset <= end else offset
            end = max(end, offset + self.lengths[offset])
            merged.append((start, end - start))
        return merged


class _RoundView(VolumeView):
    def writes(self, ranges: Iterable[Range]) -> Iterator[Write]:
        for offset, length in ranges:
            if length <= CHUNK_BYTES:
                yield from self._writes(offset, length)
            else:
                for piece in _split(offset, offset + length, REGION_BYTES):
                    yield from self._sparse_writes(*piece)

    def whole_chunks(self, chunks: Iterable[int]) -> Iterator[Write]:
        for chunk in chunks:
            offset, length = chunk_range(chunk, self.size_bytes)
            yield from self._writes(offset, length) if length else ()
            if length < CHUNK_BYTES:
                yield offset + length, CHUNK_BYTES - length, None

    def _sparse_writes(self, start: int, end: int) -> Iterator[Write]:
        """Yield the writes that copy a range of one region. Holes are not read, because a trim can be huge."""
        chunks = chunks_of(start, end - start)
        with_data = {*self._volume.data_chunks(chunks), *self._overwritten(chunks)}
        self._check()
        for offset, length in runs(sorted(with_data), end):
            if offset > start:
                yield start, offset - start, None
            for first, stop in _split(max(start, offset), offset + length, PART_BYTES):
                yield from self._writes(first, stop - first)
            start = offset + length
        if start < end:
            yield start, end - start, None

    def _writes(self, offset: int, length: int) -> Iterator[Write]:
        try:
            return sparse_parts(offset, self._read_exactly(offset, length))
        except BadBlock:
            return writes_of(offset - offset % BLOCK_BYTES, *self.read_blocks(offset, length))

    def _read_exactly(self, offset: int, length: int) -> bytes:
        """Like `read`, but without reading and verifying a whole chunk for each small write."""
        data = self._volume.read_intact(offset, length)
        first, last = offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES
        if data is None or 1 in self._preserved[first : last + 1]:
            return self.read(offset, length)
        self._check()
        return data


def _split(start: int, end: int, unit: int) -> Iterator[tuple[int, int]]:
    return itertools.pairwise([start, *range(start - start % unit + unit, end, unit), end])


class Sender:
    """Answers one connection's calls for the volumes ``names``. Methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, names: Iterable[str]) -> None:
        self.closed = False
        self._group = group
        self._volumes = {name: group.volumes[name] for name in names}
        self._calling = threading.Lock()
        self._trackers: dict[str, WrittenRanges] = {}
        self._views: dict[str, _RoundView] = {}
        self._parts: Iterator[tuple[str, bytes]] = iter(())
        self._ahead: list[tuple[str, bytes]] = []
        self._remaining = 0
        self._allocated: dict[str, int] = {}
        self._pages = Pages()
        self._standby_checkpoints: Mapping[str, list[int]] = {}
        self._checkpoint_due = 0.0
        self._is_written = False  # since the last checkpoint
        self._keeps_views = self._compares = False

    def call(self, call: rounds.Call) -> rounds.Reply:
        with self._calling:
            self._check()
            reply = self._answer(call)
            self._check()  # A replica that has stepped down may have been overwritten meanwhile.
            return reply

    def close(self) -> None:
        self.closed = True
        with self._calling:
            self._close_views()
            with self._group.lock:
                for name, tracker in self._trackers.items():
                    if self._volumes[name].tracker is tracker:
                        self._volumes[name].tracker = None

    def _answer(self, call: rounds.Call) -> rounds.Reply:
        match call:
            case rounds.Begin():
                return self._begin(call)
            case rounds.Read() if not call.chunks or call.volume in self._views:
                return self._read(call)
            case rounds.Survey() if call.volume in self._views:
                return self._survey(call)
            case rounds.End():
                self._close_views()
                return rounds.Done()
        raise OSError(errno.EPROTO, f"the source did not expect the call {type(call).__name__}")

    def _begin(self, call: rounds.Begin) -> rounds.Round:
        self._close_views()
        if call.checkpoints is not None:
            self._standby_checkpoints = call.checkpoints
        with self._group.lock:
            self._check()
            known = {
                name: tracker
                for name, tracker in self._trackers.items()
                if self._volumes[name].tracker is tracker and not tracker.has_overflowed
            }
            catch_up = {name: self._common_checkpoint(name) for name in self._volumes if name not in known}
            written = {name: tracker for name, tracker in known.items() if tracker.lengths}
            checkpoint = self._choose_checkpoint(catch_up, has_writes=bool(written))
            for name in self._volumes if call.compare else (*catch_up, *written):
                self._views[name] = _RoundView(self._volumes[name])
                self._volumes[name].tracker = self._trackers[name] = WrittenRanges()
            finish = self._group.begin_checkpoint(checkpoint, self._volumes.values()) if checkpoint else []
        ranges = {name: tracker.merged() for name, tracker in written.items()}
        for name in () if call.compare else ranges:
            self._views[name].changed = BlockSet.of(ranges[name], CHUNK_BYTES)
            self._views[name].narrow(0, changed=True)
        for record in finish:
            record()
        self._parts = ((name, part) for name in ranges for part in pack(self._views[name].writes(ranges[name])))
        self._remaining = sum(length for each in ranges.values() for _, length in each) // PART_BYTES + len(ranges)
        self._compares, self._keeps_views = call.compare, call.compare or bool(catch_up)
        read = self._volumes if call.compare else catch_up
        self._allocated = {name: reserve.allocated_bytes(self._volumes[name].file().fileno()) for name in read}
        allocated_bytes = sum(size for name, size in self._allocated.items() if call.compare or not catch_up[name])
        copied = {name: call.copied[name] for name in catch_up if name in call.copied}
        copied = {name: each for name, each in copied.items() if each.source in self._volumes[name].checkpoints()}
        return rounds.Round(bool(written), catch_up, allocated_bytes, checkpoint, copied=copied)

    def _common_checkpoint(self, name: str) -> int:
        known = self._standby_checkpoints.get(name, ())
        return next((each for each in reversed(self._volumes[name].checkpoints()) if each in known), 0)

    def _choose_checkpoint(self, catch_up: Mapping[str, int], *, has_writes: bool) -> int:
        """Return a new checkpoint if one is due, or 0. Reconnections make none, to keep the last common checkpoint."""
        self._is_written |= has_writes or bool(catch_up)
        is_due = bool(catch_up) or (self._is_written and time.monotonic() >= self._checkpoint_due)
        if not is_due or (not self._trackers and all(catch_up.values())):
            return 0
        self._is_written, self._checkpoint_due = False, time.monotonic() + _CHECKPOINT_S
        return new_checkpoint()

    def _read(self, call: rounds.Read) -> rounds.Part:
        if call.chunks:
            self._parts = ((call.volume, part) for part in pack(self._views[call.volume].whole_chunks(call.chunks)))
            self._ahead, self._remaining = [], len(call.chunks) * CHUNK_BYTES // PART_BYTES
        self._ahead += itertools.islice(self._parts, 2 - len(self._ahead))
        volume, data = self._ahead.pop(0) if self._ahead else ("", b"")
        self._remaining = max(1, self._remaining - 1) if self._ahead else 0
        if not self._ahead and not self._keeps_views:
            self._close_views()
        return rounds.Part(volume, data, self._remaining)

    def _survey(self, call: rounds.Survey) -> rounds.Digests:
        view = self._views[call.volume]
        if not call.start:
            with_data: Iterator[int] = (chunk for extent in view.extents() for chunk in chunks_of(*extent))
            if call.copied:
                with_data = skip_copied(self._volumes[call.volume], call.copied.source, call.copied.end, with_data)
            self._pages = Pages(written_since(self._volumes[call.volume], call.since) if call.since else with_data)
        chunks = sorted({*self._pages.page(call.start), *call.chunks})[: rounds.PAGE_CHUNKS]
        if not self._compares:
            view.narrow(chunks[0] * CHUNK_BYTES if chunks else view.size_bytes, changed=False)

        def read(offset: int, length: int) -> tuple[bytes, bytes]:
            began = time.monotonic()
            data = view.read_blocks(offset, length)
            yield_to_guests(began)
            return data

        return rounds.Digests(call.volume, hash_chunks(read, view.size_bytes, chunks), self._allocated)

    def _close_views(self) -> None:
        self._parts, self._ahead, self._pages = iter(()), [], Pages()
        while self._views:
            self._views.popitem()[1].close()

    def _check(self) -> None:
        if self.closed:
            raise OSError(errno.ECANCELED, "the disk has another primary replica or another connection now")
