"""The source's end: cuts the guest's writes into rounds.

Under the write lock, a round opens a view of the written volumes and begins a new list of writes. It is therefore one
point in the order of all writes. The guest never waits for the other site: a long list folds into a bitmap, and a
view that lacks space fails. The lists outlast a connection (`engine.recent_writes`).

The first round of a connection *catches up*. Like a resync, it compares the candidates by hash, and sends only the
4 KiB blocks that differ. Besides the standby's `kept_parts`, the candidates depend on the best point that both know:

1. The standby's last round. The other listed blocks are sent without a comparison.
2. A checkpoint, which both sites record at the same round: the chunks that either has written since.
3. The empty volume: all chunks with data.
"""

import errno
import itertools
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.moment import VolumeView
from plasmacloud.vmc.storage.builtin.engine.pacing import yield_to_guests
from plasmacloud.vmc.storage.builtin.sites.parts import (
    Pages,
    Write,
    block_digests,
    comparable,
    most_parts,
    new_checkpoint,
    pack,
    skip_copied,
    writes_of,
    written_since,
)
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, crc_slice
from plasmacloud.vmc.storage.shared.block_set import BlockSet, pieces
from plasmacloud.vmc.storage.shared.chunks import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    chunks_of,
    digest,
    intersection,
    joined,
    runs,
    sparse_parts,
)
from plasmacloud.vmc.storage.shared.images import rounds

_CHECKPOINT_S: Final = 300.0
"""Checkpoints are rare, because the next write to each region then waits for a sync of the change log."""


class _RoundView(VolumeView):
    def listed_writes(self, blocks: BlockSet) -> Iterator[Write]:
        for offset, length in blocks.within(0, self.size_bytes):
            yield from self._writes(offset, length) if length <= CHUNK_BYTES else self._sparse_writes(offset, length)

    def differing_writes(self, chunks: Iterable[int], digests: Mapping[int, list[bytes]]) -> Iterator[Write]:
        """Yield the blocks that differ from the standby's digests. Its volume may be larger, so zeros follow ours."""
        for chunk in chunks:
            data, crcs = self.read_blocks(chunk * CHUNK_BYTES, CHUNK_BYTES)
            ranges = [(0, CHUNK_BYTES)]
            if theirs := digests.get(chunk):
                ours = enumerate(block_digests(comparable(data, crcs)))
                ranges = joined((at * BLOCK_BYTES, BLOCK_BYTES) for at, own in ours if [own] != theirs[at : at + 1])
            for at, length in ranges:
                yield from writes_of(chunk * CHUNK_BYTES + at, data[at : at + length], crcs[crc_slice(at, length)])

    def _sparse_writes(self, start: int, count: int) -> Iterator[Write]:
        """Yield the writes that copy a range of one region. Holes are not read, because a trim can be huge."""
        chunks, end = chunks_of(start, count), start + count
        with_data = {*self._volume.data_chunks(chunks), *self._overwritten(chunks)}
        self._check()
        allocated = intersection(list(runs(sorted(with_data), end)), [(start, count)])
        for offset, length in pieces(allocated, rounds.PART_BYTES):
            if offset > start:
                yield start, offset - start, None
            yield from self._writes(offset, length)
            start = offset + length
        if start < end:
            yield start, end - start, None

    def _writes(self, offset: int, length: int) -> Iterator[Write]:
        """Yield the writes that copy whole blocks. Unlike `read_blocks`, this rarely reads the rest of their chunk."""
        data, chunks = self._volume.read_intact(offset, length), chunks_of(offset, length)
        if data is None or not self._is_live(chunks):
            return writes_of(offset, *self.read_blocks(offset, length))
        self._check()
        return sparse_parts(offset, data)


class Sender:
    """Answers one connection's calls for the volumes ``names``. Methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, names: Iterable[str]) -> None:
        self.closed = False
        self._group = group
        self._volumes = {name: group.volumes[name] for name in names}
        self._calling = threading.Lock()
        self._point = 0  # of the latest round
        self._lists: dict[str, BlockSet] = {}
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

    def _answer(self, call: rounds.Call) -> rounds.Reply:
        match call:
            case rounds.Begin():
                return self._begin(call)
            case rounds.Read() if not (call.chunks or call.rest) or call.volume in self._views:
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
        point, committed = new_checkpoint(), call.point or self._point
        with self._group.lock:
            self._check()
            common = {name: self._common_checkpoint(name) for name in self._volumes}  # This opens the change logs.
            if any(volume.provenance for volume in self._volumes.values()):  # The standby may have the intact data.
                raise OSError(errno.EBADMSG, f"the disk is not sent: {UNVERIFIED_ADVICE}")
            recent = {name: volume.changes.recent for name, volume in self._volumes.items() if volume.changes}
            lists = {name: each for name in recent if (each := recent[name].begin_round(point, committed))}
            catch_up = {
                name: rounds.LAST_ROUND if since and name in lists else since
                for name, since in common.items()
                if not (self._point and name in lists)
            }
            written = [name for name in lists if name not in catch_up and any(lists[name].values())]
            checkpoint, self._point = self._choose_checkpoint(catch_up, has_writes=bool(written)), point
            for name in self._volumes if call.compare else (*catch_up, *written):
                self._views[name] = _RoundView(self._volumes[name])
            finish = self._group.begin_checkpoint(checkpoint, self._volumes.values()) if checkpoint else []
        self._lists = {name: recent[name].fold_rounds(lists[name]) for name in lists}
        self._compares, self._keeps_views = call.compare, call.compare or bool(catch_up)
        self._offer_lists(written)
        for record in finish:
            record()
        read = self._volumes if call.compare else catch_up
        self._allocated = {name: reserve.allocated_bytes(self._volumes[name].file().fileno()) for name in read}
        allocated_bytes = sum(size for name, size in self._allocated.items() if call.compare or not catch_up[name])
        copied = {name: call.copied[name] for name in catch_up if name in call.copied}
        copied = {name: each for name, each in copied.items() if each.source in self._volumes[name].checkpoints()}
        return rounds.Round(bool(written), catch_up, allocated_bytes, checkpoint, copied=copied, point=point)

    def _offer_lists(self, names: Sequence[str]) -> None:
        lists = [(name, self._views[name], self._lists.pop(name, BlockSet())) for name in names]
        for _, view, blocks in () if self._compares else lists:
            view.changed = blocks
            view.narrow(0, changed=True)
        self._parts = ((name, part) for name, view, blocks in lists for part in pack(view.listed_writes(blocks)))
        self._ahead, self._remaining = [], sum(most_parts(len(blocks)) for _, _, blocks in lists)

    def _common_checkpoint(self, name: str) -> int:
        known = self._standby_checkpoints.get(name, ())
        return next((each for each in reversed(self._volumes[name].checkpoints()) if each in known), 0)

    def _choose_checkpoint(self, catch_up: Mapping[str, int], *, has_writes: bool) -> int:
        """Return a new checkpoint if one is due, or 0. Reconnections make none, to keep the last common checkpoint."""
        self._is_written |= has_writes or bool(catch_up)
        is_due = bool(catch_up) or (self._is_written and time.monotonic() >= self._checkpoint_due)
        if not is_due or (not self._point and all(catch_up.values())):
            return 0
        self._is_written, self._checkpoint_due = False, time.monotonic() + _CHECKPOINT_S
        return new_checkpoint()

    def _read(self, call: rounds.Read) -> rounds.Part:
        if call.rest:
            self._offer_lists([call.volume])
        elif call.chunks:
            writes = self._views[call.volume].differing_writes(call.chunks, call.blocks)
            self._parts = ((call.volume, part) for part in pack(writes))
            self._ahead, self._remaining = [], most_parts(len(call.chunks) * CHUNK_BLOCKS)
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
        if call.since == rounds.LAST_ROUND:
            for chunk in chunks if call.volume in self._lists else ():
                self._lists[call.volume].remove(chunk * CHUNK_BYTES, CHUNK_BYTES)
        elif not self._compares:
            view.narrow(chunks[0] * CHUNK_BYTES if chunks else view.size_bytes, changed=False)
        digests = {}
        for chunk in chunks:
            began = time.monotonic()
            digests[chunk] = digest(comparable(*view.read_blocks(chunk * CHUNK_BYTES, CHUNK_BYTES)))
            yield_to_guests(began)
        return rounds.Digests(call.volume, digests, self._allocated)

    def _close_views(self) -> None:
        self._parts, self._ahead, self._pages, self._lists = iter(()), [], Pages(), {}
        while self._views:
            self._views.popitem()[1].close()

    def _check(self) -> None:
        if self.closed:
            raise OSError(errno.ECANCELED, "the disk has another primary replica or another connection now")
