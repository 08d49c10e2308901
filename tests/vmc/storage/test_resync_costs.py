"""A resync reads and sends what was missed, whatever the size of the disk, and resumes after an interruption."""

import asyncio
import collections
import errno
import os
import random
import socket
import threading
from unittest import mock

import pytest
from awscrt.checksums import crc32c
from hypothesis import given
from hypothesis import strategies as st
from replica_rig import BLOCK, DATA, OPEN, Replicas, flip, write

from plasmacloud.vmc.model.records import copy_name
from plasmacloud.vmc.storage.builtin.decisions.state import Attach, MirrorState
from plasmacloud.vmc.storage.builtin.engine.answer import ANSWER_S
from plasmacloud.vmc.storage.builtin.engine.comparison import prefetch
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.engine.recent_writes import Knowledge, RecentWrites, Saved, new_point
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.builtin.replication import resync, staged_resync
from plasmacloud.vmc.storage.builtin.replication.mirrors import Mirror
from plasmacloud.vmc.storage.builtin.replication.resync import Progress, VolumeResync, finish
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import REGION_BYTES, joined
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.wait import DEADLINE_S, wait_until, wait_until_async

GIB, TIB, WRITES = 1 << 30, 1 << 40, 100
MISSED_BYTES = WRITES * BLOCK


class Pair(Replicas):
    """Two linked replicas that have had scattered writes since their checkpoint, and then a sync point."""

    def __init__(self, directory, size_bytes=4 * GIB):
        super().__init__(directory, 2)
        self.rng, self.offsets = random.Random(1), set()
        for volume in self.volumes:
            volume.grow(size_bytes)
        self.link(1)
        for volume in self.volumes:
            volume.begin_checkpoint(1, pinned=False)()
        self.scatter()
        self.group.sync_point(self.primary, new_point(()), self.primary.sync_checksums, keeps_oldest=False)

    def scatter(self, count=WRITES):
        offsets = [self.rng.randrange(self.primary.size_bytes // BLOCK) * BLOCK for _ in range(count)]
        writes = [(wire.WRITE, 0, at, BLOCK, self.rng.randbytes(BLOCK)) for at in offsets]
        self.group.write_batch(OPEN, self.primary, writes, int)
        self.group.flush_and_wait(self.primary)
        self.offsets.update(offsets)
        return offsets

    def fail_over(self):
        """Let the secondary take over, and return the offsets of two writes that have not reached it."""
        self.restart()
        unacknowledged = self.scatter(2)
        self.files.reverse()
        self._choose_primary()
        return unacknowledged

    def begin(self, *, staged=True, in_sync=False):
        """Survey the secondary, and return the function that completes its resync."""
        self.files[1].staged.recover(keeps=True)
        if staged:
            self.files[1].staged.begin()
        link, progress = self.link(1, in_sync=in_sync), Progress()
        link.identical = False
        work = VolumeResync(self.group, self.primary, link, RateLimit(0), progress)

        def run():
            work.run()
            finish(link, wire.Finish([""]), progress)
            assert progress.report("").done_bytes == progress.total_bytes
            return progress

        return run

    def differing(self):
        return {at for at in self.offsets if self.volumes[1].read_intact(at, BLOCK) != self.primary.read(at, BLOCK)}


def count_bytes(monkeypatch):
    """Count what both replicas read from any file, and what they send."""
    counts, pread, sendall = collections.Counter(), os.pread, socket.socket.sendall
    monkeypatch.setattr(os, "pread", lambda file, length, at: counts.update(read=length) or pread(file, length, at))
    monkeypatch.setattr(socket.socket, "sendall", lambda to, data: counts.update(sent=len(data)) or sendall(to, data))
    return counts


def interrupt(monkeypatch, owner, name, after):
    """Let one call of a function fail, after this many have succeeded. Return the list of all calls."""
    real, calls = getattr(owner, name), []

    def counted(*arguments, **keywords):
        calls.append(arguments)
        if len(calls) == after + 1:
            raise ConnectionResetError
        return real(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counted)
    return calls


@pytest.mark.parametrize("size_bytes", [4 * GIB, 4 * TIB])
@pytest.mark.parametrize("fault", ["partition", "reboot", "crash"])
@pytest.mark.parametrize("role", ["secondary", "primary"])
def test_a_resync_costs_what_was_missed(tmp_path, monkeypatch, role, fault, size_bytes):
    with Pair(tmp_path, size_bytes) as pair:
        unsynced = pair.scatter(4)
        pair.fail_over() if role == "primary" else pair.restart()
        if fault == "reboot":
            pair.files[1].group.close()
        if fault == "crash":
            flip(pair.paths[1], unsynced[0])
        if fault != "partition":
            pair.restart(1)
        pair.scatter()
        pair.volumes[1].file()
        counts = count_bytes(monkeypatch)
        run = pair.begin()
        pair.scatter(2 * WRITES)  # The link forwards these, and the stage is read once.
        run()
        assert MISSED_BYTES < counts["sent"] - 2 * MISSED_BYTES < 1.5 * MISSED_BYTES
        if (role, fault) != ("primary", "crash"):  # The next test covers this.
            assert counts["read"] - 2 * MISSED_BYTES < 2.5 * MISSED_BYTES
        assert not pair.differing()


@pytest.mark.parametrize("size_bytes", [4 * GIB, 4 * TIB])
def test_a_crashed_primary_is_in_sync_once_it_has_what_guests_have_written_or_read(tmp_path, monkeypatch, size_bytes):
    may_complete, complete = threading.Event(), VolumeResync.complete
    monkeypatch.setattr(VolumeResync, "complete", lambda self: may_complete.wait(DEADLINE_S) and complete(self))

    async def main(pair):
        seen, seen_later = pair.fail_over()
        pair.volumes[1].write(unseen := 3 * GIB, BLOCK, DATA[:BLOCK])
        pair.offsets.add(unseen)
        pair.restart(1)
        pair.scatter()
        exports = pair.listener.exports
        exports["guest"], exports[copy_name("web", 2)] = DiskExport("guest", pair.group), exports["1"]
        guest = Link(dial(pair.address, "guest", None), print, strict=False)
        pair.callback(guest.release)
        guest.ask(wire.READ, seen, BLOCK).get()
        to = Attach(2, "peer", str(pair.address), False)
        mirror = Mirror("web", pair.group, to, PoolTls(), RateLimit(0), lambda: None)
        await wait_until_async(lambda: mirror.state is MirrorState.READY)
        assert (mirror.progress.done_bytes, pair.differing()) == (MISSED_BYTES + BLOCK, {seen_later, unseen})
        mirror.is_recorded = True
        guest.ask(wire.READ, seen_later, BLOCK).get()
        assert (mirror.state, pair.differing()) == (MirrorState.COPYING, {unseen})
        assert pair.volumes[1].checksums.uncertain
        may_complete.set()
        await wait_until_async(lambda: mirror.state is MirrorState.READY)
        assert (pair.differing(), pair.volumes[1].checksums.uncertain) == (set(), set())
        await mirror.close()

    with Pair(tmp_path, size_bytes) as pair:
        asyncio.run(main(pair))


@pytest.mark.interpreted
def test_a_scattered_catch_up_neither_rests_nor_waits_for_its_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(resync, "SCATTERED_REGIONS", 2)
    monkeypatch.setattr(resync.Pacer, "rest", rest := mock.Mock())

    async def main(pair):
        pair.restart()
        pair.scatter()
        pair.files[1].staged.begin()
        pair.listener.exports[copy_name("web", 2)], states = pair.listener.exports["1"], []
        monkeypatch.setattr(pair.group, "checkpoint", lambda: states.append((mirror.state, pair.differing())))
        mirror = Mirror("web", pair.group, Attach(2, "peer", str(pair.address), False), PoolTls(), RateLimit(0), int)
        await wait_until_async(lambda: states)
        await mirror.close()
        assert states == [(MirrorState.READY, set())]
        assert {call.kwargs["yields"] for call in rest.call_args_list} == {False}

    with Pair(tmp_path) as pair:
        asyncio.run(main(pair))


def test_a_sealed_stage_takes_only_the_writes_that_its_recovery_would_undo(tmp_path, monkeypatch):
    with Pair(tmp_path) as pair:
        pair.restart()
        first, second, *_ = pair.scatter()
        interrupt(monkeypatch, staged_resync, "_copy_batch", after=0)
        with pytest.raises(ConnectionError):
            pair.begin()()
        for offset in (0, first - 1, second + BLOCK - 1):
            for volume in pair.volumes:
                volume.write(offset, 3, b"new")
        assert pair.volumes[1].stage.read_intact(0, BLOCK) == bytes(BLOCK)
        pair.offsets |= {0, first - BLOCK, second + BLOCK}
        pair.restart(1)
        pair.files[1].staged.recover()
        assert not pair.differing()


def test_the_sync_point_of_a_replica_that_has_had_another_role_does_not_count(tmp_path):
    with Pair(tmp_path) as pair:
        pair.volumes[1].write(min(pair.offsets), 3, b"own")
        pair.restart(1)
        pair.files[1].history = (("promoted", 7),)
        assert (pair.begin()().sent_bytes, pair.differing()) == (BLOCK, set())


def test_after_both_have_crashed_reads_write_nothing_and_equal_crcs_hide_no_difference(tmp_path, monkeypatch):
    versions = [body + crc32c(body).to_bytes(4, "little") for body in (DATA[: BLOCK - 4], DATA[4:BLOCK])]
    assert block_crcs(versions[0]) == block_crcs(versions[1])
    with Pair(tmp_path) as pair:
        for volume, version in zip(pair.volumes, versions, strict=True):
            volume.write(max(pair.offsets), BLOCK, version)
        pair.restart(0, 1)
        run, counts = pair.begin(staged=False, in_sync=True), count_bytes(monkeypatch)
        assert pair.group.read_replicated(OPEN, pair.primary, 512, BLOCK) == DATA[512:][:BLOCK]
        assert counts["sent"] < 512
        assert (run().sent_bytes, pair.differing()) == (BLOCK, set())


@pytest.mark.parametrize("crashed", [0, 1])
def test_an_interrupted_stage_is_verified_and_not_sent_again(tmp_path, monkeypatch, crashed):
    with Pair(tmp_path) as pair:
        pair.restart()
        first = min(pair.scatter())
        interrupt(monkeypatch, VolumeResync, "_copy", after=1)
        with pytest.raises(ConnectionResetError):
            pair.begin()()
        pair.group.links(pair.primary)[0].ask(wire.WRITE, 0, 5, b"stray").get()
        pair.offsets.add(0)
        flip(pair.paths[1].with_suffix(".stage"), first)
        pair.restart(crashed)
        assert (pair.begin()().sent_bytes, pair.differing()) == ((WRITES - 64 + 1 + 1) * BLOCK, set())


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_stage_that_finds_no_space_at_its_sync_does_not_fail_the_replica(tmp_path, code):
    def fail_for_stages(descriptor):
        if os.readlink(f"/proc/self/fd/{descriptor}").endswith(".stage"):
            raise OSError(code, os.strerror(code))

    with Pair(tmp_path) as pair:
        pair.restart()
        pair.scatter()
        run = pair.begin()
        with mock.patch.object(os, "fdatasync", fail_for_stages), pytest.raises(OSError):
            run()
        assert bool(pair.faults) == (code == errno.EIO)
        if not pair.faults:
            with pytest.raises(OSError):
                pair.files[1].staged.apply(OPEN)
            pair.restart()
            assert pair.begin()().done_bytes == MISSED_BYTES
            assert not pair.differing()


def test_a_scattered_stage_is_applied_with_one_sync_of_the_change_log(tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.vmc.storage.shared.block_set._BATCH_RANGES", 4)
    with Pair(tmp_path, 4 * TIB) as pair:
        pair.restart()
        pair.scatter()
        run, log = pair.begin(), pair.volumes[1].changes.file.fileno()
        monkeypatch.setattr(os, "fdatasync", sync := mock.Mock())
        run()
        assert (sync.call_args_list.count(mock.call(log)), pair.differing()) == (1, set())


def test_only_uncached_blocks_are_prefetched(tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(bytes(16 * BLOCK))
    file, ranges = SharedFile(tmp_path / "file"), [(at * BLOCK, BLOCK) for at in range(0, 16, 2)]
    monkeypatch.setattr(os, "posix_fadvise", advise := mock.Mock())
    for results, count in (([1, 1, 1], 0), ([1, BlockingIOError], len(ranges))):
        monkeypatch.setattr(os, "preadv", mock.Mock(side_effect=results))
        prefetch(file, ranges)
        assert advise.call_count == count


@pytest.mark.parametrize("crashed", [0, 1])
def test_an_interrupted_rebuild_does_not_read_its_finished_regions_again(tmp_path, monkeypatch, crashed):
    monkeypatch.setattr(resync, "LEG_BLOCKS", 20 * 16)
    with Pair(tmp_path) as pair:
        pair.restart()
        pair.volumes[1].resize_for_resync(0)
        interrupt(monkeypatch, VolumeResync, "_equalize", after=4)
        with pytest.raises(ConnectionResetError):
            pair.begin(staged=False)()
        wait_until(lambda: pair.volumes[1].changes.reached[0] == pair.primary.checkpoints()[-1])
        pair.restart()
        assert not write(pair.group, min(pair.offsets), b"new")
        pair.restart(crashed)
        assert pair.begin(staged=False)().done_bytes < 16 * MISSED_BYTES // 2  # Each write is a chunk.
        assert not pair.differing()


def test_a_large_stage_is_listed_outside_the_lock_and_resumes_with_its_bad_block(tmp_path, monkeypatch):
    monkeypatch.setattr(staged_resync, "LISTED_BLOCKS", 1)
    monkeypatch.setattr(staged_resync, "_LEG_BYTES", BLOCK)
    with Pair(tmp_path) as pair:
        pair.restart()
        flip(pair.paths[0], bad := max(pair.scatter()))
        calls = interrupt(monkeypatch, staged_resync, "_copy_batch", after=1)
        with pytest.raises(ConnectionError):
            pair.begin()()
        assert pair.paths[1].with_suffix(".staged").stat().st_size < 100
        pair.restart(1)
        pair.files[1].staged.recover()
        pair.offsets.remove(bad)
        assert [len(batch) for _, _, batch in calls] == [64, 36, 36]
        assert (pair.differing(), pair.volumes[1].read_intact(bad, BLOCK)) == (set(), None)


@pytest.mark.parametrize("applied_batches", [0, 1])
def test_writes_that_arrive_while_a_stage_is_listed_survive_a_crash(tmp_path, monkeypatch, applied_batches):
    monkeypatch.setattr(staged_resync, "_LEG_BYTES", BLOCK)
    with Pair(tmp_path) as pair:
        pair.restart()
        *intact, bad = sorted(pair.scatter())
        flip(pair.paths[0], bad)
        list_blocks = staged_resync._list_blocks

        def write_while_listing(*arguments):
            for offset in (0, intact[-1]):
                assert not write(pair.group, offset, b"l" * BLOCK)
            return list_blocks(*arguments)

        monkeypatch.setattr(staged_resync, "_list_blocks", write_while_listing)
        interrupt(monkeypatch, staged_resync, "_copy_batch", after=applied_batches)
        with pytest.raises(ConnectionError):
            pair.begin()()
        pair.restart(1)
        pair.files[1].staged.recover()
        pair.offsets = {0, *intact}
        assert (pair.differing(), pair.volumes[1].read_intact(bad, BLOCK)) == (set(), None)


def test_a_resync_ends_before_its_stage_is_freed(tmp_path, monkeypatch):
    may_free = threading.Event()
    monkeypatch.setattr(staged_resync, "_FREED_BYTES", BLOCK)
    monkeypatch.setattr(staged_resync, "_free", lambda *_: may_free.wait(DEADLINE_S))
    with Pair(tmp_path) as pair:
        pair.restart()
        pair.scatter()
        pair.begin()()
        assert pair.paths[1].with_suffix(".stage-old").exists()
        may_free.set()
        wait_until(lambda: not list(tmp_path.rglob("*.stage*")))


def test_a_kept_stage_is_deleted_with_its_replica(tmp_path):
    with Replicas(tmp_path, 1) as replicas:
        replicas.files[0].staged.begin()
        replicas.files[0].staged.recover(keeps=True)
        replicas.files[0].remove()
        assert not list(replicas.paths[0].parent.iterdir())


def test_applying_a_stage_times_out_only_without_progress(monkeypatch):
    link, progress, shares = mock.Mock(), Progress(), [step / 10 for step in range(10)]
    answer, progress.applied = link.control.return_value, 0.0
    answer.result.side_effect, answer.decode.side_effect = TimeoutError, shares + shares[-1:] * 2
    monkeypatch.setattr(resync, "time", mock.Mock(monotonic=lambda: answer.result.call_count * ANSWER_S / 2))
    with pytest.raises(TimeoutError, match="no progress"):
        finish(link, wire.Finish([""]), progress)
    assert progress.applied == shares[-1]


def test_the_points_of_an_absent_replica_cover_all_later_writes():
    recent = RecentWrites(Saved())
    for number in range(10):
        recent.begin(bytes([number]), Knowledge.ALL)
        recent.note([(wire.WRITE, 0, number * BLOCK, 1, None)])
        recent.expire(keeps_oldest=number > 3)
    recent = RecentWrites(recent.save(GIB))
    assert {point[0]: len(recent.since(point)) for point in recent.knowledge} == {2: 8, 3: 7, 8: 2, 9: 1}


_RUNS = st.lists(st.tuples(st.integers(-20, 20), st.integers(1, 9)))


@given(_RUNS, _RUNS, st.integers(-40, 40), st.integers(-1, 80), st.sampled_from([BLOCK, 16 * BLOCK]))
def test_a_block_set_lists_what_was_added_and_not_removed(added, removed, start, count, unit):
    blocks, half = BlockSet.of(((REGION_BYTES + at * unit + 1, n * unit - 2) for at, n in added), unit), unit // 2
    for at, n in removed:
        blocks.remove(REGION_BYTES + at * unit, n * unit)
    ins, outs = ({block for at, n in runs for block in range(at, at + n)} for runs in (added, removed))
    expected = joined((REGION_BYTES + it * half, half) for it in range(start, start + count) if it // 2 in ins - outs)
    for each in (BlockSet.decode(blocks.encode(), unit), BlockSet.unpack(blocks.pack()) if unit == BLOCK else blocks):
        assert joined(each.within(REGION_BYTES + start * half, count * half)) == expected
