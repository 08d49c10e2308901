"""Requests that arrive together, and the costs that must not grow with a volume's size."""

import contextlib
import errno
import math
import os
import random
from array import array
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock, Mock

import pytest
from replica_rig import DATA, OPEN, Replicas, checksum, write
from volume_files import SIZE, opened

from plasmacloud.vmc.storage.builtin.engine import change_log
from plasmacloud.vmc.storage.builtin.engine.backlog import WriteCosts
from plasmacloud.vmc.storage.builtin.engine.channel import BATCH_BYTES
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.fairness import SLICE_BYTES
from plasmacloud.vmc.storage.builtin.engine.link import dial
from plasmacloud.vmc.storage.builtin.engine.pacing import GUEST_LOAD, GuestLoad
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, REGION_CHUNKS
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S, wait_until


def request(command, handle, offset=0, data=b"", length=0, flags=0):
    return wire.REQUEST.pack(wire.REQUEST_MAGIC, flags, command, handle, offset, length or len(data)) + data


def replies(channel, count):
    """Return the error numbers of the next replies by handle."""
    return {handle: error for _, error, handle in wire.REPLY.iter_unpack(channel.read(count * wire.REPLY.size))}


def connect(replicas, export):
    channel = replicas.enter_context(contextlib.closing(dial(replicas.address, export, None)))
    channel._socket.settimeout(DEADLINE_S)
    return channel


def spy(monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, calls := Mock(wraps=getattr(owner, name)))
    return calls


@pytest.fixture
def replicas(tmp_path):
    with Replicas(tmp_path, 2) as replicas:
        replicas.listener.exports["guest"] = DiskExport("guest", replicas.group)
        yield replicas


@pytest.mark.interpreted
def test_requests_that_arrive_together_share_their_sends_and_one_sync_on_each_replica(replicas, monkeypatch):
    link, guest = replicas.link(1), connect(replicas, "guest")
    link.ask(wire.FLUSH).get()
    sends, syncs = spy(monkeypatch, link._channel, "send"), spy(monkeypatch, os, "fdatasync")
    guest.send(*(request(wire.WRITE, n, n, b"x") + request(wire.FLUSH, 8 + n) for n in range(8)))
    assert replies(guest, 16) == dict.fromkeys(range(16), 0)
    synced = [call.args[0] for call in syncs.call_args_list]
    assert [synced.count(volume.file().fileno()) for volume in replicas.volumes] == [1, 1]
    assert sends.call_count == 2


@pytest.mark.parametrize("piece_bytes", [997, 1 << 30])
def test_overlapping_writes_keep_their_order_however_the_stream_is_cut(replicas, piece_bytes):
    replicas.link(1)
    guest, rng, expected, stream = connect(replicas, "guest"), random.Random(1), bytearray(DATA), bytearray()
    for handle in range(150):
        length = SIZE - 9 if handle == 20 else rng.randint(1, 9000)
        offset, data = rng.randrange(SIZE - length), rng.randbytes(length) if handle % 7 else b""
        flags = 0 if handle % 31 else wire.FUA
        stream += request(wire.WRITE if data else wire.TRIM, handle, offset, data, length, flags)
        expected[offset : offset + length] = data or bytes(length)
    for start in range(0, len(stream), piece_bytes):
        guest.send(stream[start : start + piece_bytes])
    assert replies(guest, 150) == dict.fromkeys(range(150), 0)
    assert replicas.intact(expected) == [True, True]


def test_concurrent_large_writes_do_not_mix_in_the_shared_buffers(replicas):
    def write_and_read_back(index):
        guest, rng = connect(replicas, str(index)), random.Random(index)
        for handle in range(20):
            data = rng.randbytes(rng.randint(BATCH_BYTES, SIZE))
            guest.send(request(wire.WRITE, handle, 0, data) + request(wire.READ, 99, length=len(data)))
            assert (replies(guest, 2), guest.read(len(data))) == ({handle: 0, 99: 0}, data)

    with ThreadPoolExecutor() as pool:
        list(pool.map(write_and_read_back, (0, 1)))


def test_a_bulk_writer_syncs_all_replicas_while_commits_are_slow(replicas, monkeypatch):
    monkeypatch.setattr(GUEST_LOAD, "contention", memoryview(array("d", [math.inf, 0])))
    replicas.listener.exports["guest"].guest = "01234567"
    replicas.link(1)
    guest = connect(replicas, "guest")
    for handle in range(math.ceil(SLICE_BYTES / SIZE)):
        guest.send(request(wire.WRITE, handle, 0, DATA))
        assert replies(guest, 1) == {handle: 0}
    wait_until(lambda: not any(volume.is_dirty for volume in replicas.volumes), "both replicas are synced")
    guest.send(request(wire.WRITE, 99, 0, b"x"))
    assert replies(guest, 1) == {99: 0}


def test_a_batch_is_not_acknowledged_until_its_failed_secondary_is_dropped(replicas):
    link, errors = replicas.link(1), []
    link.fail("unreachable")
    replicas.group.write_batch(OPEN, replicas.primary, [(wire.WRITE, 0, n, 1, b"x") for n in range(3)], errors.append)
    assert errors == []
    link.release()
    wait_until(lambda: errors == [0], "the batch is acknowledged")


def test_a_secondary_accepts_nothing_that_arrived_behind_a_failed_write(replicas, monkeypatch):
    primary, pwrite = connect(replicas, "1"), os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, at: pwrite(-1 if data == b"bad" else file, data, at))
    checkpoint = request(wire.CONTROL, 3, data=wire.encode(wire.Checkpoint(7)))
    primary.send(request(wire.WRITE, 1, 0, b"bad"), request(wire.WRITE, 2, 0, b"later"), checkpoint)
    assert replies(primary, 2) == {1: errno.EIO, 2: errno.EIO}
    with pytest.raises(ConnectionError):
        primary.read(1)
    assert (replicas.intact(), replicas.volumes[1].checkpoints()) == ([True, True], [])


def test_cached_and_uncached_reads_of_one_pass_return_their_own_data(replicas, monkeypatch):
    guest, read_cached = connect(replicas, "guest"), replicas.primary.read_cached
    monkeypatch.setattr(replicas.primary, "read_cached", lambda at, target: at % 3 > 0 and read_cached(at, target))
    guest.send(*(request(wire.READ, n, n, length=CHUNK_BYTES) for n in range(12)))
    answers = {next(iter(replies(guest, 1))): guest.read(CHUNK_BYTES) for _ in range(12)}
    assert answers == {n: DATA[n : n + CHUNK_BYTES] for n in range(12)}


def test_scattered_writes_share_log_syncs_and_other_data_keeps_its_checksums_through_a_crash(tmp_path, monkeypatch):
    count = 512
    monkeypatch.setattr(change_log, "time", Mock(monotonic=lambda: 0.0))
    monkeypatch.setattr(os, "fdatasync", syncs := Mock())
    group, volume = opened(tmp_path, size := count * REGION_BYTES)
    cold, *busy = random.Random(2).sample(range(count), count)
    write(group, cold * REGION_BYTES, b"cold")
    checksum(volume)
    write(group, busy[0] * REGION_BYTES, b"x")
    for most_syncs in (count // 2, 20):
        group.checkpoint()
        syncs.reset_mock()
        for region in busy:
            write(group, region * REGION_BYTES, b"x")
        assert syncs.call_count < most_syncs
        assert volume.chunks(volume.checkpoints()[-1], busy[-1]) == [busy[-1] * REGION_CHUNKS]
    _, recovered = opened(tmp_path, size)
    assert recovered.regions(recovered.checkpoints()[-1]) == sorted(busy)
    assert cold not in recovered.checksums.uncertain | recovered.checksums.unconverted


def test_the_regions_of_a_period_that_ended_long_ago_are_not_stamped_again(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", Mock())
    group, _ = opened(tmp_path, size := 32 * REGION_BYTES)
    monkeypatch.setattr(change_log, "time", Mock(monotonic=lambda: 0.0))
    write(group, 0, b"x")
    group.checkpoint()
    monkeypatch.setattr(change_log, "time", Mock(monotonic=lambda: 60.0))
    for region in range(1, 32):
        write(group, region * REGION_BYTES, b"x")
    _, recovered = opened(tmp_path, size)
    assert recovered.regions(recovered.checkpoints()[-1]) == list(range(1, 32))


def test_a_crash_before_a_checkpoint_is_recorded_forgets_no_write(tmp_path):
    group, volume = opened(tmp_path, size := 2 * REGION_BYTES)
    group.checkpoint()
    (checkpoint,) = volume.checkpoints()
    write(group, CHUNK_BYTES, b"x")
    volume.begin_checkpoint(1, pinned=False)
    write(group, REGION_BYTES, b"x")
    assert [volume.chunks(checkpoint, region) for region in (0, 1)] == [[1], [REGION_CHUNKS]]
    _, recovered = opened(tmp_path, size)
    assert [len(recovered.chunks(checkpoint, region)) for region in (0, 1)] == [REGION_CHUNKS] * 2


def test_listing_a_large_volume_visits_only_its_data(tmp_path, monkeypatch):
    group, _ = opened(tmp_path, 1 << 40)
    for offset in (0, 1 << 39):
        write(group, offset, b"x")
    with contextlib.closing(group.capture([""], "", 0)) as moment:
        group.write(OPEN, group.volumes[""], 0, CHUNK_BYTES, None, lambda _: None)
        seeks = spy(monkeypatch, os, "lseek")
        assert list(moment.extents("")) == [(0, CHUNK_BYTES), (1 << 39, CHUNK_BYTES)]
    assert seeks.call_count < 30


def test_background_work_rests_only_while_guests_are_busy():
    load = GuestLoad()
    for now in range(100):
        load.count(5, now)
    assert load.pause_s(99, 99.25) == 0
    load.count(500, 100)
    assert [load.pause_s(100, 100.25), load.pause_s(0, 100.25), load.pause_s(101, 102)] == [0.25, 0.5, 0]


def test_a_seek_counts_less_only_while_large_syncs_are_fast():
    costs = WriteCosts()
    assert [costs.charge(0, 512), costs.charge(512, 512)] == [CHUNK_BYTES + 512, 512]
    for seeks, took_s, seek_bytes in ((3, 0.0, CHUNK_BYTES), (1000, 0.01, CHUNK_BYTES // 2), (1000, 5, CHUNK_BYTES)):
        costs.begin_sync()
        costs.end_sync(seeks, took_s)
        assert costs.charge(0, 512) == seek_bytes + 512


def test_a_full_backlog_waits_for_the_running_sync_but_not_for_another(tmp_path, monkeypatch):
    group, volume = opened(tmp_path)
    for chunk in range(3):
        write(group, chunk * CHUNK_BYTES, b"x")
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.engine.volume.BACKLOG_BYTES", CHUNK_BYTES)
    volume._syncing = running = MagicMock()
    running.__enter__.side_effect = lambda: setattr(volume, "_synced", 2 * CHUNK_BYTES)
    syncs = spy(monkeypatch, os, "fdatasync")
    assert not write(group, 0, b"y")
    assert (running.__enter__.call_count, syncs.call_count) == (1, 0)


@pytest.mark.parametrize(("length", "data"), [(1, b"y"), (8 << 20, None)])
def test_a_write_during_a_backup_does_not_search_for_holes_on_zfs(tmp_path, monkeypatch, length, data):
    group, volume = opened(tmp_path, 8 << 20)
    write(group, 0, b"x")
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.engine.moment.is_on_zfs", lambda _: data is None)
    with contextlib.closing(group.capture([""], "", 0)) as moment:
        seeks = spy(monkeypatch, os, "lseek")
        group.write(OPEN, volume, 0, length, data, lambda _: None)
        assert not seeks.called
        assert (moment.read("", 0, 2), list(moment.extents(""))) == (b"x\0", [(0, CHUNK_BYTES)])


def test_fixing_a_moment_neither_reads_nor_syncs_the_changes(tmp_path, monkeypatch):
    group, volume = opened(tmp_path, 1 << 40)
    with contextlib.closing(group.capture([""], "", 0)) as first:
        for offset in (0, 1 << 39):
            write(group, offset, b"x")
    calls = [spy(monkeypatch, os, name) for name in ("pread", "pwrite", "fdatasync")]
    with contextlib.closing(group.capture([""], "", int(first.checkpoint, 16))) as moment:
        assert not any(each.called for each in calls)
        assert list(moment.changed("", (1 << 38, 1 << 40))) == [(1 << 39, CHUNK_BYTES)]
        assert list(moment.extents("", (0, 1 << 39))) == [(0, CHUNK_BYTES)]
        assert int(moment.checkpoint, 16) in volume.checkpoints()
