"""The map of a live restore on real files, and the decisions that keep it with its disk."""

import queue
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from replica_rig import flip

from plasmacloud.vmc.model.live_restores import ARRIVALS, VERIFY, LiveRestore, parse_live_restore
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Commit, OpenArrivals, ReplicaState
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import (
    next_volume_step,
    with_volumes_left_on,
    with_volumes_of,
)
from plasmacloud.vmc.storage.builtin.engine.arrivals import Arrivals, begin_restore
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport, guest_volumes
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.shared.disks.volume_changes import RemoveVolume, Restore
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S

KIB, MIB, TIB = 1 << 10, 1 << 20, 1 << 40
SOURCE = LiveRestore("vm-1-abcd", "db@shop", "", ("",), "nas:1")
ROLLBACK = f"7:{SOURCE}"
GUEST = SimpleNamespace(closed=False)


class Disk:
    def __init__(self, directory, size_bytes):
        self.group, self.size_bytes = VolumeGroup(lambda *fault: pytest.fail(str(fault))), size_bytes
        for name, size in {"": size_bytes, ARRIVALS: MIB}.items():
            with (path := directory / f"{size_bytes}@{name}.raw").open("wb") as file:
                file.truncate(size)
            self.group.add(name, path, size)
        self.root = self.group.volumes[""]

    def begin(self, checkpoint=""):
        begin_restore(self.group, GUEST, f"7:{SOURCE._replace(checkpoint=checkpoint)}", [""])
        return self.load()

    def load(self):
        self.arrivals = Arrivals(self.group, lambda: None)
        self.arrivals.load()
        return self.arrivals

    def write(self, offset, data):
        self.arrivals.write(GUEST, "", self.root, (wire.WRITE, 0, offset, len(data), data), bool)


def test_source_survives_its_encoding_and_a_snapshot_is_none():
    assert parse_live_restore(ROLLBACK) == SOURCE
    assert parse_live_restore("7:0123456789abcdef") is None


def test_fill_spares_a_guests_write_also_after_a_takeover(tmp_path):
    disk = Disk(tmp_path, MIB)
    disk.begin()
    disk.write(4 * KIB, b"g" * 4 * KIB)
    disk.load().fill("", [(0, 12 * KIB)], b"b" * 12 * KIB)
    assert disk.root.read(0, 12 * KIB) == b"b" * 4 * KIB + b"g" * 4 * KIB + b"b" * 4 * KIB
    assert disk.arrivals.has("", 0, 12 * KIB)
    assert not disk.arrivals.has("", 0, 13 * KIB)


@pytest.mark.interpreted
def test_new_primary_replicates_and_flushes_the_bits_that_it_finds_before_it_uses_them(tmp_path):
    """Its predecessor may have died after sending a bit only to this replica."""
    disk, sent = Disk(tmp_path, MIB), []
    disk.begin().fill("", [(0, 4 * KIB)], b"b" * 4 * KIB)
    arrivals = disk.load()

    def forward(waiter, operations, fua=False):
        sent.extend((each[0], arrivals.has("", 0, 512)) for each in operations)
        for _ in operations:
            waiter.finish()

    disk.group.link(disk.group.volumes[ARRIVALS], Mock(forward=forward, is_released=False))
    arrivals.wait_for("", 0, 512, bool)
    assert sent == [(wire.WRITE, False), (wire.FLUSH, False)]


def test_guest_cannot_open_the_map(tmp_path):
    export = DiskExport("db.g1", Disk(tmp_path, MIB).group, guest="u")
    assert export.find("") is not None
    assert export.find(ARRIVALS) is None
    assert list(guest_volumes([export])) == ["db.g1"]


def test_request_that_waits_for_long_is_announced_until_its_block_arrives(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{Arrivals.__module__}._OVERDUE_S", 0.0)
    monkeypatch.setattr(f"{Arrivals.__module__}._CHECK_S", 0.01)
    (disk := Disk(tmp_path, MIB)).begin()
    announced = queue.SimpleQueue()
    (arrivals := Arrivals(disk.group, lambda: announced.put(arrivals.keeps_guest_waiting))).load()
    assert not announced.get_nowait()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(arrivals.wait_for, "", 0, 512, bool)
        try:
            assert announced.get(timeout=DEADLINE_S)
        finally:
            arrivals.fill("", [(0, 4 * KIB)], b"b" * 4 * KIB)
        assert not announced.get(timeout=DEADLINE_S)


def test_write_to_part_of_a_missing_block_waits_for_it(tmp_path):
    disk = Disk(tmp_path, MIB)
    arrivals = disk.begin()
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(disk.write, 512, b"g" * 512)
        while not (wanted := arrivals.wanted([])):
            assert not writing.done()
        assert wanted == [("", 512, 1)]
        arrivals.fill("", [(0, 4 * KIB)], b"b" * 4 * KIB)
        writing.result(DEADLINE_S)
    assert disk.root.read(0, 4 * KIB) == b"b" * 512 + b"g" * 512 + b"b" * 3072


def test_closed_map_and_partial_blocks_are_refused(tmp_path):
    arrivals = Disk(tmp_path, MIB).begin()
    with pytest.raises(OSError, match="whole blocks"):
        arrivals.fill("", [(0, 512)], bytes(512))
    arrivals.closed = True
    with pytest.raises(ConnectionAbortedError):
        arrivals.fill("", [(0, 4 * KIB)], bytes(4 * KIB))
    assert not arrivals.has("", 0, 512)


def test_restore_in_place_needs_only_the_chunks_written_since_the_backup(tmp_path):
    disk = Disk(tmp_path, 256 * MIB)
    disk.root.write(0, MIB, b"o" * MIB)
    disk.group.checkpoint()
    disk.root.write(64 * KIB, 512, b"r" * 512)
    arrivals = disk.begin(f"{disk.root.checkpoints()[-1]:016x}")
    assert arrivals.list_missing("", 0, disk.size_bytes, is_empty=False)[0] == [(64 * KIB, 64 * KIB)]
    arrivals.fill("", [(64 * KIB, 64 * KIB)], None)
    assert arrivals.state == disk.load().state == ""
    assert disk.root.read(63 * KIB, 2 * KIB) == b"o" * KIB + bytes(KIB)


@pytest.mark.parametrize(("suffix", "needed"), [(VERIFY, [(129 * MIB, 64 * KIB)]), ("", [])])
def test_restore_in_place_fetches_an_unchanged_block_that_is_damaged_unless_the_disk_is_trusted(
    tmp_path, suffix, needed
):
    disk = Disk(tmp_path, 256 * MIB)
    disk.root.write(128 * MIB, 2 * MIB, b"o" * 2 * MIB)
    disk.group.checkpoint()
    flip(disk.root.path, 129 * MIB + 5000)
    arrivals, missing, offset = disk.begin(f"{disk.root.checkpoints()[-1]:016x}{suffix}"), [], 0
    while offset < disk.size_bytes:
        ranges, offset = arrivals.list_missing("", offset, disk.size_bytes, is_empty=False)
        missing += ranges
    assert missing == needed
    if needed:
        arrivals.fill("", needed, b"o" * 64 * KIB)
        assert disk.root.read(128 * MIB, 2 * MIB) == b"o" * 2 * MIB
    assert arrivals.state == ""


@pytest.mark.parametrize("size_bytes", [1024 * MIB, 4 * TIB])
def test_map_of_an_empty_disk_takes_little_space_from_beginning_to_end(tmp_path, size_bytes):
    disk = Disk(tmp_path, size_bytes)
    arrivals, path = disk.begin(), disk.group.volumes[ARRIVALS].path
    assert path.stat().st_blocks * 512 <= 128 * KIB
    assert arrivals.list_missing("", 0, size_bytes, is_empty=True)[0] == []
    assert arrivals.state == ""
    assert path.stat().st_blocks * 512 <= 192 * KIB


SPEC = VmSpec(name="db", uuid="u", image="")
BEFORE = Copies(vm="db", uuid="u", pool="default", epoch=1, server="s1", size_bytes=MIB)
DURING = replace(BEFORE, volumes={ARRIVALS: MIB}, restored=ROLLBACK)
AFTER = replace(DURING, volumes={})
WITH_MAP = ReplicaState(sizes={"": MIB, ARRIVALS: MIB}, record=DURING)


def step(copies, replica):
    return next_volume_step(SPEC, copies, replica, guest_has_run=False)


def test_only_the_map_itself_ends_a_restore():
    """An outdated replica may be promoted, or a store restored, whose record says that the restore has ended."""
    assert step(AFTER, WITH_MAP) == OpenArrivals()
    assert step(AFTER, replace(WITH_MAP, live_restore=ROLLBACK)) == Commit(DURING)
    assert step(DURING, replace(WITH_MAP, live_restore=ROLLBACK)) is None
    assert step(DURING, replace(WITH_MAP, live_restore="")) == Commit(AFTER)
    assert step(AFTER, replace(WITH_MAP, live_restore="")) == RemoveVolume(ARRIVALS)


def test_store_from_before_the_restore_learns_of_it_and_shows_no_further_disk():
    copies = with_volumes_of(WITH_MAP, BEFORE, SPEC)
    assert step(copies, replace(WITH_MAP, live_restore=ROLLBACK)) == Commit(DURING)


@pytest.mark.parametrize(
    ("copies", "replica", "restoring"),
    [
        (DURING, WITH_MAP, ""),
        (AFTER, WITH_MAP, ""),
        (AFTER, ReplicaState(sizes={"": MIB}, record=BEFORE), ""),
        (DURING, ReplicaState(sizes={"": MIB}, record=DURING), ROLLBACK),  # The map's file is lost.
        (DURING, ReplicaState(sizes={"": MIB}, record=BEFORE), ROLLBACK),
        (AFTER, replace(WITH_MAP, record=BEFORE), ROLLBACK),  # An interrupted resync has left a part of the map.
    ],
)
def test_promoted_replica_without_a_map_of_its_own_repeats_the_restore(copies, replica, restoring):
    assert with_volumes_left_on(replica, copies).restoring == restoring
    assert step(replace(DURING, restoring=ROLLBACK), replace(WITH_MAP, live_restore="")) == Restore(ROLLBACK)
