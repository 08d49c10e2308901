"""The data path, in one process: change logs, point-in-time views, staged resyncs, and hostile NBD clients."""

import asyncio
import contextlib
import os
import random
import socket
import struct
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from volume_files import SIZE, opened

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import kept_events
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.storage.builtin.disk.rollback import describe_progress, read_mask, restore_volume
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.fingerprint import fingerprint
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.moment import parse_checkpoint
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication.hangs import HUNG_S, LOCAL, TICK_S, HangDetector
from plasmacloud.vmc.storage.builtin.replication.staged_resync import StagedResync
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, REGION_CHUNKS
from plasmacloud.vmc.storage.shared.nbd import wire
from support.boundaries import byte_ranges

OPEN = SimpleNamespace(closed=False)
RANGES = byte_ranges([512, 4096, *range(0, SIZE, CHUNK_BYTES), SIZE], SIZE)
WRITES = st.lists(st.builds(lambda extent, value: (*extent, value), RANGES, st.integers(0, 3)), max_size=5)


def write(group, writes, model=None):
    """Apply writes of one repeated byte, where 0 is a TRIM, and return the model with the same writes."""
    model = bytearray(model or SIZE)
    for offset, length, value in writes:
        length = min(length, group.volumes[""].size_bytes - offset)
        data = bytes([value]) * length
        assert not group.write(OPEN, group.volumes[""], offset, length, data if value else None, lambda _: None)
        if offset < len(model):
            model[offset : offset + length] = data
    return bytes(model)


def changed(volume, checkpoint):
    return [chunk for region in volume.regions(checkpoint) for chunk in volume.chunks(checkpoint, region)]


def test_the_change_log_is_exact_after_a_clean_close_and_a_superset_after_a_crash(tmp_path):
    group, volume = opened(tmp_path, size := 4 * REGION_BYTES)
    write(group, [(0, 1, 1)])
    group.checkpoint()
    (checkpoint,) = volume.checkpoints()
    write(group, [(REGION_BYTES - 1, 2, 1)])
    assert changed(volume, checkpoint) == [REGION_CHUNKS - 1, REGION_CHUNKS]
    group.close()
    group, volume = opened(tmp_path, size)
    assert changed(volume, checkpoint) == [REGION_CHUNKS - 1, REGION_CHUNKS]
    write(group, [(3 * REGION_BYTES, 1, 1)])
    expected = [REGION_CHUNKS - 1, REGION_CHUNKS, *range(3 * REGION_CHUNKS, 4 * REGION_CHUNKS)]
    for _ in range(2):  # no close, as in a crash
        group, volume = opened(tmp_path, size)
        assert changed(volume, checkpoint) == expected
        group.checkpoint()
        assert changed(volume, volume.checkpoints()[-1]) == []


@pytest.mark.parametrize("meddling", ["written", "replaced", "torn log"])
def test_checkpoints_are_forgotten_if_the_files_have_changed_behind_the_log(tmp_path, meddling):
    group, volume = opened(tmp_path)
    group.checkpoint()
    group.close()
    if meddling == "written":
        os.utime(volume.path, ns=(1, 1))
    elif meddling == "replaced":
        (tmp_path / "other").write_bytes(bytes(SIZE))
        (tmp_path / "other").rename(volume.path)
    else:
        with volume.path.with_suffix(".changes").open("r+b") as log:
            log.write(b"torn")
    assert opened(tmp_path)[1].checkpoints() == []


@settings(max_examples=40, deadline=None)
@given(WRITES, WRITES, WRITES)
def test_a_point_in_time_view_keeps_its_content_tracks_changes_and_can_be_restored(
    tmp_path_factory, first, second, third
):
    directory = tmp_path_factory.mktemp("moment")
    group, volume = opened(directory)
    before = write(group, first)
    with contextlib.closing(group.capture([""], "", 0)) as old:
        assert old.changed("") is None
        now = write(group, second, before)
        with contextlib.closing(group.capture([""], "", parse_checkpoint(old.checkpoint))) as new:
            write(group, third, now)
            patched = bytearray(old.read("", 0, SIZE))
            assert patched == before
            for offset, length in new.changed(""):
                patched[offset : offset + length] = new.read("", offset, length)
            assert patched == now
        asyncio.run(old.save("", directory / "saved"))
    assert (directory / "saved").read_bytes() == before
    known = parse_checkpoint(old.checkpoint) if len(third) % 2 else 0
    with mock.patch("plasmacloud.vmc.storage.builtin.disk.rollback.bad_blocks") as second_check:
        restore_volume(group, OPEN, volume, directory / "saved", known, max, StoredFiles(directory))
    assert not second_check.called
    assert volume.path.read_bytes() == before


@settings(max_examples=25, deadline=None)
@given(WRITES, WRITES, RANGES)
def test_a_patch_without_its_checkpoint_applies_only_to_the_same_data(tmp_path_factory, first, second, patched):
    def outside(content):
        return [content[at : at + CHUNK_BYTES] for at in range(0, SIZE, CHUNK_BYTES) if at // CHUNK_BYTES not in mask]

    directory, mask = tmp_path_factory.mktemp("patch"), BlockSet.of([patched], CHUNK_BYTES)
    (directory / "mask").write_bytes(mask.encode())
    group, volume = opened(directory)
    before, expected = write(group, first), fingerprint(volume, mask)
    after = write(group, second, before)
    volume.checksums.uncertain.update(range(len(second) % 2))  # as after a crash
    with contextlib.nullcontext() if outside(after) == outside(before) else pytest.raises(PlasmaError):
        assert read_mask(volume, directory / "mask", 99, StoredFiles(directory), expected).bits == mask.bits


@settings(max_examples=40, deadline=None)
@given(WRITES, WRITES, WRITES, st.sampled_from(["before the seal", "after the seal", "never"]))
def test_a_staged_resync_leaves_the_old_disk_or_the_new_one(tmp_path_factory, first, second, late, crash):
    directory = tmp_path_factory.mktemp("staged")
    group, volume = opened(directory)
    old = write(group, first)
    staged = StagedResync(group, directory / "index")
    staged.begin()
    expected = write(group, second, old)
    assert volume.path.read_bytes() == old
    if crash == "before the seal":
        expected = old
    elif crash == "after the seal":
        staged._copy = lambda _index, is_recovery: None
        staged.apply(OPEN)
        expected = write(group, late, expected)
    else:
        staged.apply(OPEN)
    StagedResync(opened(directory)[0], directory / "index").recover()
    assert volume.path.read_bytes() == expected
    assert {path.name for path in directory.iterdir()} <= {"disk.raw", "disk.changes", "disk.crc"}


def test_a_failed_sync_is_remembered_although_the_next_one_would_succeed(tmp_path, monkeypatch):
    group, volume = opened(tmp_path, faults=(faults := []))
    group.checkpoint()
    write(group, [(0, 512, 1)])
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", lambda _: os.read(-1, 1))
        with pytest.raises(OSError):
            volume.sync()
    for operation in (volume.sync, lambda: volume.read(0, 512), lambda: volume.write(0, 1, b"x")):
        with pytest.raises(OSError):
            operation()
    assert faults == [Fault.SYNC]
    group.reset()
    assert volume.checkpoints() == [], "the next resync must compare everything"


def test_a_replica_hangs_only_while_another_keeps_up():
    def verdict(waiting_s, for_s):
        detector = HangDetector()
        return [detector.observe(waiting_s) for _ in range(int(for_s / TICK_S))][-1]

    assert verdict({LOCAL: 0.0, "b": 9.0, "c": 0.0}, HUNG_S) == {"b"}
    assert verdict({LOCAL: 9.0, "b": 0.0}, HUNG_S) == {LOCAL}
    assert verdict({LOCAL: 9.0, "b": 9.0}, 60) == set()
    assert verdict({LOCAL: 0.0, "b": 600.0}, 1) == set(), "this server may have been frozen itself"


@pytest.fixture
def served(tmp_path):
    address = Address("127.0.0.1", free_ports(1)[0])
    with contextlib.closing(NbdListener(address)) as listener:
        group, volume = opened(tmp_path)
        listener.exports["d.g1"] = DiskExport("d.g1", group)
        yield address, volume


def test_a_host_can_neither_write_past_the_end_nor_send_control_messages(served):
    address, volume = served
    for request in (
        lambda link: link.ask(wire.WRITE, SIZE - 1, 2, b"xx"),
        lambda link: link.ask(wire.TRIM, 1 << 63, 512),
        lambda link: link.control(wire.Resize(2 * SIZE)),
    ):
        link = Link(dial(address, "d.g1", None), lambda _: None, strict=False)
        with pytest.raises(ConnectionError):
            request(link).get()
    for name in ("d.g0", "d.g1.other", "d.g1.../x", ""):
        with pytest.raises(ConnectionError):
            dial(address, name, None)
    assert volume.path.read_bytes() == bytes(SIZE)


def test_damaged_nbd_streams_end_only_their_own_connection(served):
    address, volume = served
    go = wire.OPTION.pack(wire.OPTION_MAGIC, wire.OPT_GO, 10) + struct.pack(">I4sH", 4, b"d.g1", 0)
    requests = (
        wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, kind, 1, 512, 512) for kind in (wire.READ, wire.TRIM, wire.WRITE)
    )
    valid, rng = struct.pack(">I", 1) + go + b"".join(requests) + bytes(512), random.Random(1)
    with kept_events() as events:
        for _ in range(300):
            stream = bytearray(valid)
            for _ in range(rng.randint(1, 3)):
                stream[rng.randrange(len(valid) - 512)] = rng.randrange(256)
            with (
                socket.create_connection((address.host, address.port), 30) as client,
                contextlib.suppress(ConnectionError),
            ):
                client.sendall(stream)
                with contextlib.suppress(OSError):
                    client.shutdown(socket.SHUT_WR)
                while client.recv(1 << 20):
                    pass
    assert [event for event in events if event["level"] == "error"] == []
    assert volume.path.stat().st_size == SIZE
    dial(address, "d.g1", None).close()


def test_a_view_lists_and_saves_the_data_that_the_guest_has_trimmed_since(tmp_path):
    group, _ = opened(tmp_path)
    before = write(group, [(0, CHUNK_BYTES, 1)])
    with contextlib.closing(group.capture([""], "", 0)) as moment:
        write(group, [(0, SIZE, 0)])
        assert list(moment.extents("")) == [(0, CHUNK_BYTES)]
        asyncio.run(moment.save("", tmp_path / "saved"))
    assert (tmp_path / "saved").read_bytes() == before


@pytest.mark.parametrize(("size_gib", "messages"), [(1, 1), (4096, 1024)])
def test_a_rollback_announces_every_4_gib_between_two_tenths(size_gib, messages):
    assert len({describe_progress(0, gib << 30) for gib in range(size_gib)}) == messages
