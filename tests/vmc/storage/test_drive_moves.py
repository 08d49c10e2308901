"""Files on further drives: moves beside a writing guest, interruptions, and drives that fail or return."""

import asyncio
import contextlib
import errno
import itertools
import os
import random
import shutil
import threading
import weakref
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from drive_rig import DATA, SIZE, Server
from replica_rig import OPEN, BadSectors, checksum, write

from plasmacloud.base.files.identity import accept_replacement
from plasmacloud.vmc.model.snapshots import new_snapshot_id
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.drives import move
from plasmacloud.vmc.storage.builtin.drives.mover import Mover
from plasmacloud.vmc.storage.builtin.engine.sidecar_copy import SidecarCopy
from plasmacloud.vmc.storage.builtin.files import health
from plasmacloud.vmc.storage.builtin.files.drive_set import VolumeRequest
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.snapshots.manager import SnapshotManager
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from support.wait import DEADLINE_S


def test_a_moving_volume_keeps_concurrent_writes_its_checkpoints_and_its_checksums(tmp_path):
    server, expected, chance = Server(tmp_path, "home").fill(), bytearray(DATA), random.Random(1)
    group = server.files.group
    group.checkpoint()
    checksum(server.volume)
    checkpoints = server.volume.checkpoints()

    def guest_writes(_):
        expected.extend(bytes(512))
        group.grow(server.volume, len(expected))
        for _ in range(8):
            offset, data = (
                chance.randrange(1 << 16, len(expected) - 9000),
                chance.choice([None, chance.randbytes(9000)]),
            )
            with group.lock:
                server.volume.write(offset, 9000, data)
            expected[offset : offset + 9000] = data or bytes(9000)

    for target in ("a", "b", "home"):
        server.move(target, guest_writes)
        guest_writes(0)
        assert server.drives_with_data() == [target]
        assert server.volume.path.read_bytes() == expected
        assert server.volume.checkpoints() == checkpoints
        assert (server.volume.read(0, len(expected)), server.volume.checksums.pending) == (expected, set())
    assert not server.faults


@pytest.mark.parametrize(("source", "target"), [("home", "a"), ("a", "b"), ("a", "home")])
def test_an_io_error_at_any_step_leaves_one_whole_file(tmp_path, monkeypatch, source, target):
    def failing(function):
        def call(*arguments, **keywords):
            if next(calls) == step:
                raise OSError(errno.EIO, "injected")
            return function(*arguments, **keywords)

        return call

    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)
    outcomes = set()
    for step in itertools.count():
        server, calls = Server(tmp_path / str(step), source), itertools.count()
        server.files.create("", 4096)
        assert not write(server.files.group, 0, b"before")
        with monkeypatch.context() as patch, contextlib.suppress(OSError):
            for name in ("fsync", "rename", "symlink", "unlink", "rmdir", "pwrite"):
                patch.setattr(os, name, failing(getattr(os, name)))
            server.move(target)
            server.drives_with_data()
        expected = b"before"
        if not server.faults:
            assert not write(server.files.group, 0, expected := b"later!")
            for drive in server.drives.all:
                server.drives.links.empty_trash(drive.folder)
        restarted = Server(server.root)
        (drive,) = restarted.drives_with_data()
        outcomes.add(drive)
        assert restarted.volume.read(0, 6) == expected
        if next(calls) <= step:
            break
    assert outcomes == {source, target}


def test_a_move_does_not_switch_files_under_a_backup(tmp_path, monkeypatch):
    server = Server(tmp_path).fill()
    server.files.group.checkpoint()
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.drives.move._BUSY_S", -1)
    with contextlib.closing(server.files.group.capture([""], "", 0)), pytest.raises(OSError, match="a backup"):
        server.move("b")
    assert server.volume.path.resolve().is_relative_to(tmp_path / "a")
    server.move("b", lambda _: pytest.fail("the finished copy was not kept"))
    assert (server.drives_with_data(), server.volume.read(0, SIZE)) == (["b"], DATA)


def interrupted_move(root, monkeypatch, target):
    """Stop a server that has copied 1.5 MiB and has a bookmark at 1 MiB, and return its successor."""
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.drives.move._SYNC_BYTES", 1)
    server = Server(root).fill()
    server.files.group.checkpoint()
    with pytest.raises(OSError, match="stopped"):
        server.move(target, Mock(side_effect=[None, OSError(errno.ECANCELED, "stopped")]))
    server.volume.close()
    server = Server(root)
    server.drives.links.empty_trash(server.drive[target].folder)
    return server


@pytest.mark.parametrize(("target", "keeps_log"), [("b", True), ("home", True), ("b", False)])
def test_a_move_continues_after_a_restart_with_what_has_changed(tmp_path, monkeypatch, target, keeps_log):
    server, expected, parts = interrupted_move(tmp_path, monkeypatch, target), bytearray(DATA), []
    for offset, data in {0: b"n" * 65536, 1 << 18: None, 1 << 20: None}.items():
        with server.files.group.lock:
            server.volume.write(offset, 65536, data)
        expected[offset : offset + 65536] = data or bytes(65536)
    if not keeps_log:
        server.volume.forget_changes()
    server.move(target, parts.append)
    assert sum(parts) // 65536 == (2 + 7 if keeps_log else 22)
    assert (server.drives_with_data(), server.volume.path.read_bytes()) == ([target], expected)


def test_an_unfinished_copy_is_not_resumed_while_a_cancelled_move_still_uses_it(tmp_path, monkeypatch):
    server = interrupted_move(tmp_path, monkeypatch, "b")
    mover = Mover(server.drives, {}, None, None)

    def review(_):
        asyncio.run(mover._review_bookmarks())
        raise OSError(errno.ECANCELED, "stopped")

    with pytest.raises(OSError, match="stopped"):
        server.move("b", review)
    assert not mover._bookmarks
    asyncio.run(mover._review_bookmarks())
    assert list(mover._bookmarks) == [server.volume.path]


def test_an_unfinished_copy_decides_the_target_and_is_deleted_once_it_is_not_wanted(tmp_path, monkeypatch):
    server = interrupted_move(tmp_path, monkeypatch, "b")
    set_free(server, home=90, a=50, b=50)
    server.drive["a"].draining, server.drive["a"].files = True, {server.volume.path: 1}
    server.drives.request_of = lambda *_: VolumeRequest()
    disk = SimpleNamespace(name="web", volumes=lambda: {"": server.volume.path}, file_status=lambda: server.files)
    asyncio.run((mover := Mover(server.drives, {"web": disk}, None, None))._review_bookmarks())
    assert mover._choose()[1] is server.drive["b"]
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.drives.mover._UNWANTED_S", -1)
    asyncio.run(Mover(server.drives, {}, None, None)._review_bookmarks())
    assert server.drives_with_data() == ["a"]


def test_a_volume_that_is_deleted_during_its_move_stays_deleted(tmp_path):
    server = Server(tmp_path).fill()
    with pytest.raises(OSError, match="removed"):
        server.move("b", lambda _: server.files.remove())
    assert server.drives_with_data() == []


def test_an_unmounted_drive_is_not_written_and_its_volume_returns_as_after_a_power_cut(tmp_path):
    Server(tmp_path).fill()
    (tmp_path / "a").rename(tmp_path / "away")
    server = Server(tmp_path)
    assert "not mounted" in server.drive["a"].health.problem
    assert server.files.unavailable == {""}
    with pytest.raises(OSError, match="has failed"):
        server.files.prepare_rebuild()
    (tmp_path / "away").rename(tmp_path / "a")  # This succeeds only if the mount point is empty.
    server.check()
    assert server.files.reattach("")
    assert server.volume.read(0, SIZE) == DATA
    assert server.files.metadata.unflushed == ("", 1)


@pytest.mark.parametrize("drive", ["home", "a"])
def test_a_new_replica_has_a_serial_number_from_its_first_write(tmp_path, drive):
    files = Server(tmp_path, drive).files
    for _ in ("the first replica", "its successor"):
        files.create("", SIZE)
        files.write_metadata(generation=1)
        assert Server(tmp_path).files.metadata.serial == files.metadata.serial > 1
        files.remove()


@pytest.mark.parametrize("drive", [None, "home", "a"])
def test_a_replica_without_a_serial_number_gets_one_with_its_history(tmp_path, drive):
    server = Server(tmp_path, drive or "home")
    server.files.write_metadata(serial=0)  # as from an earlier release, or after a loss of the metadata
    server.fill()
    if drive is None:
        server.drives.all = ()
    server.files.write_metadata(marks=(("mark", 1),))
    assert Server(tmp_path).files.metadata.serial == server.files.metadata.serial > 0


def test_a_drive_that_has_gone_back_in_time_is_noticed(tmp_path):
    files = Server(tmp_path).fill().files
    files.write_metadata(marks=(("mark", 1),), shared=True)
    files.write_serial(1)
    shutil.copytree(tmp_path / "a", tmp_path / "older")
    files.write_serial(2)
    assert Server(tmp_path).files.metadata.serial == 2
    shutil.rmtree(tmp_path / "a")
    running = Server(tmp_path)
    (tmp_path / "older").rename(tmp_path / "a")
    assert Server(tmp_path).files.metadata.serial == 1
    assert running.files.reattach("")
    assert running.files.metadata.suspect


@pytest.mark.parametrize("copied", ["during the move", "after the move"])
def test_a_drive_that_goes_back_to_the_arrival_of_a_volume_is_noticed(tmp_path, copied):
    server = Server(tmp_path).fill()
    server.files.write_metadata(marks=(("mark", 1),))
    server.files.write_serial(5)
    server.move("b", lambda _: shutil.copytree(tmp_path / "b", tmp_path / "during the move", dirs_exist_ok=True))
    shutil.copytree(tmp_path / "b", tmp_path / "after the move")
    server.files.create("data", 4096)
    assert Server(tmp_path).files.metadata.serial == 5, "a volume that has just arrived is current"
    server.files.write_serial(6)
    shutil.rmtree(tmp_path / "b")
    (tmp_path / copied).rename(tmp_path / "b")
    assert 0 < Server(tmp_path).files.metadata.serial < 6


def intercept(monkeypatch, function, drive, replacement):
    """Replace a function of `os` for the paths and descriptors on one drive."""
    original = getattr(os, function)

    def call(file, *arguments):
        path = os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else str(file)
        return replacement() if path.startswith(f"{drive.path}/") else original(file, *arguments)

    monkeypatch.setattr(os, function, call)


def io_error():
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def no_space():
    return SimpleNamespace(f_bavail=0, f_blocks=1 << 20, f_frsize=4096)


@pytest.mark.parametrize(
    ("function", "fault", "error", "state"),
    [("pwrite", io_error, "Input/output", "failed"), ("statvfs", no_space, "space", "full")],
)
def test_a_target_that_fails_or_fills_ends_only_the_move(tmp_path, monkeypatch, function, fault, error, state):
    server = Server(tmp_path).fill()
    monkeypatch.setattr(health, "_WRITE_EVERY_S", -1)

    def break_target(_):
        intercept(monkeypatch, function, server.drive["b"], fault)
        assert not write(server.files.group, 0, b"later")

    with pytest.raises(OSError, match=error):
        server.move("b", break_target)
    server.check()
    record = server.manager.describe(DiskServer(name="s", pool="default", address="s:1"))
    assert [drive.state.partition(":")[0] for drive in record.drives] == ["ok", "ok", state]
    assert not record.full
    assert not server.faults
    assert not server.is_failing
    assert server.drives.move_target(server.drive["a"], "b", 1) is None
    assert server.drives.allocate(VolumeRequest(), beside=server.drive["b"]) != server.drive["b"].folder
    assert server.drives_with_data() == ["a"]
    assert server.volume.read(0, SIZE) == b"later" + DATA[5:]


def test_a_write_that_the_target_misses_after_the_last_copied_range_prevents_the_switch(tmp_path, monkeypatch):
    server = Server(tmp_path)
    server.files.create("", 4096)
    assert not write(server.files.group, 0, b"first")

    def write_during_a_brief_fault(_):
        with monkeypatch.context() as patch:
            intercept(patch, "pwrite", server.drive["b"], io_error)
            assert not write(server.files.group, 0, b"later")

    with pytest.raises(OSError, match="Input/output"):
        server.move("b", write_during_a_brief_fault)
    assert (server.drives_with_data(), server.volume.read(0, 5)) == (["a"], b"later")


@pytest.mark.parametrize(("event", "error"), [("reset", "cancelled"), ("staged resync", "keeps using")])
def test_a_reset_or_a_resync_after_the_last_copied_range_prevents_the_switch(tmp_path, monkeypatch, event, error):
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.drives.move._BUSY_S", -1)
    server = Server(tmp_path)
    server.files.create("", 4096)
    assert not write(server.files.group, 0, b"first")
    divert_writes = server.files.group.reset if event == "reset" else server.files.staged.begin

    def write_past_the_target(_):
        divert_writes()
        assert not write(server.files.group, 0, b"later")

    with pytest.raises(OSError, match=error):
        server.move("b", write_past_the_target)
    server.files.staged.apply(OPEN)
    assert (server.drives_with_data(), server.volume.read(0, 5)) == (["a"], b"later")


def test_a_volume_on_a_drive_with_errors_is_rebuilt_on_another(tmp_path, monkeypatch):
    server = Server(tmp_path).fill()
    monkeypatch.setattr(health, "_WRITE_EVERY_S", -1)
    intercept(monkeypatch, "pwrite", server.drive["a"], io_error)
    assert write(server.files.group, 0, bytes(4096)) == errno.EIO
    server.check()
    assert server.is_failing
    server.drive["b"].drive_class = "a"
    server.files.prepare_rebuild()
    assert server.fill().drives_with_data() == ["b"]
    assert not server.is_failing


def test_a_hung_drive_is_reported_while_the_others_work(tmp_path, monkeypatch):
    server, released = Server(tmp_path).fill(), threading.Event()
    monkeypatch.setattr(health, "_WRITE_EVERY_S", -1)
    intercept(monkeypatch, "fdatasync", server.drive["a"], lambda: released.wait(DEADLINE_S))
    hung, other = server.drive["a"].health, server.drive["b"].health

    async def main():
        with monkeypatch.context() as patch:
            patch.setattr(health, "CHECK_S", 0.01)
            patch.setattr(health, "_HUNG_S", 0.02)
            await hung.check()
        await other.check()
        assert "has not responded" in hung.problem
        assert server.is_failing
        assert not other.problem
        released.set()
        await hung.check()
        assert not server.is_failing

    try:
        asyncio.run(main())
    finally:
        released.set()


def test_a_replaced_drive_is_used_once_it_is_accepted(tmp_path):
    Server(tmp_path).fill()
    (tmp_path / "a").rename(tmp_path / "old")
    accept_replacement(tmp_path / "a")
    server = Server(tmp_path)
    assert not server.files.reattach("")
    assert server.fill().drives_with_data() == ["a", "old"]


def test_a_snapshot_is_stored_beside_its_volume_and_can_move(tmp_path):
    server, snapshot_id = Server(tmp_path).fill(), new_snapshot_id("01234567")
    snapshots = SnapshotFiles(tmp_path / "home", server.drives)
    snapshots.begin(snapshot_id, server.files.name)
    paths = snapshots.allocate(snapshot_id, server.files.name, {"": SIZE}, {"": server.volume.path})
    with contextlib.closing(server.files.group.capture([""], "", 0)) as moment:
        asyncio.run(moment.save("", paths[""]))
    snapshots.publish(snapshot_id)
    assert server.drives_with_data() == ["a", "a"]
    server.mover("b").stored_file(path := snapshots.path(snapshot_id, ""))
    assert server.drives_with_data() == ["a", "b"]
    assert path.read_bytes() == DATA
    assert path.resolve().with_suffix(".crc").exists()
    snapshots.remove(snapshot_id)
    assert server.drives_with_data() == ["a"]


def test_a_rollback_that_the_store_has_forgotten_waits_for_all_volumes_of_its_snapshot(tmp_path):
    server, snapshot_id = Server(tmp_path), new_snapshot_id("01234567")
    server.drives.request_of = lambda _, volume: VolumeRequest("b" if volume else "a")
    files = SnapshotFiles(tmp_path / "home", server.drives)
    files.begin(snapshot_id, "web")
    for path in files.allocate(snapshot_id, "web", {"": 4, "data": 4}).values():
        path.write_bytes(b"data")
    files.publish(snapshot_id)
    client = AsyncMock(get=AsyncMock(return_value=[]))
    manager = SnapshotManager(client, "p", "s", Mock(files=server.files.directory), {})

    (tmp_path / "b").rename(tmp_path / "unmounted")
    with pytest.raises(ImageRefused, match="not available"):
        asyncio.run(manager.source("web", f"1:{snapshot_id}"))
    (tmp_path / "unmounted").rename(tmp_path / "b")
    assert asyncio.run(manager.source("web", f"1:{snapshot_id}"))[0].keys() == {"", "data"}


@pytest.mark.parametrize(
    ("source", "target", "moves"), [(16, 90, False), (14, 90, True), (14, 18, False), (3, 9, True)]
)
def test_a_volume_leaves_a_nearly_full_drive_only_for_a_clearly_emptier_one(tmp_path, source, target, moves):
    server = Server(tmp_path).fill()
    server.drive["b"].drive_class, server.drive["a"].files = "a", {server.volume.path: 1}
    set_free(server, a=source, b=target)
    disk = SimpleNamespace(name="web", volumes=lambda: {"": server.volume.path}, file_status=lambda: server.files)
    mover = Mover(server.drives, {"web": disk}, None, None)
    assert (chosen[1] if (chosen := mover._choose()) else None) is (server.drive["b"] if moves else None)
    assert not mover.stranded


def test_a_stored_file_is_moved_as_its_verifier_has_repaired_it(tmp_path):
    server = Server(tmp_path).fill()
    server.mover("b").stored_file(
        server.volume.path, Mock(extents=lambda _: [(0, 6)], read_blocks=lambda *_: (b"intact", block_crcs(b"intact")))
    )
    assert server.volume.path.read_bytes()[:6] == b"intact"


@pytest.mark.parametrize("action", [lambda it: it.move("b"), lambda it: it.files.remove()], ids=["moved", "deleted"])
def test_a_volume_closes_its_old_file_so_that_the_space_is_freed(tmp_path, action):
    volume = (server := Server(tmp_path).fill()).volume
    old_file = weakref.ref(volume.file())
    action(server)
    assert old_file() is None


def set_free(server, **percentages):
    for name, free_percent in percentages.items():
        drive = server.drive[name].health
        drive.total_bytes, drive.free_bytes = 100, free_percent
        drive.level = drive.space.level()


@pytest.mark.parametrize(("free_percent", "target"), [(14, None), (3, "b")])
def test_a_volume_without_a_class_changes_its_class_only_as_a_last_resort(tmp_path, free_percent, target):
    server = Server(tmp_path)
    set_free(server, home=0, a=free_percent, b=90)
    assert server.drives.move_target(server.drive["a"], "", 1) is server.drive.get(target)


def test_snapshots_follow_their_volume_before_another_volume_leaves_a_nearly_full_drive(tmp_path):
    server, snapshot = Server(tmp_path).fill(), tmp_path / "home/snapshots/s1/root.raw"
    set_free(server, home=90, a=14, b=90)
    server.drive["b"].drive_class = server.drive["home"].drive_class = "a"
    server.drive["a"].files = {server.volume.path: 1, snapshot: 1}
    server.drives.snapshots = [SimpleNamespace(id="s1", disk="moved")]
    web = SimpleNamespace(name="web", volumes=lambda: {"": server.volume.path}, file_status=lambda: server.files)
    moved = SimpleNamespace(name="moved", volumes=lambda: {"": tmp_path}, file_status=lambda: Mock(linked={}))
    file, target = Mover(server.drives, {"web": web, "moved": moved}, None, None)._choose()
    assert (file.path, target) == (snapshot, server.drive["home"])


def test_a_stored_file_that_is_replaced_during_its_move_keeps_the_new_content(tmp_path):
    def replace_file(_):
        (new := path.with_suffix(".new")).write_bytes(b"new")
        new.rename(path)

    server, path = Server(tmp_path), tmp_path / "home/disks/web-01234567.old"
    path.write_bytes(b"old")
    server.mover("a", replace_file).stored_file(path)
    assert path.read_bytes() == b"new"


@pytest.mark.parametrize("recovers", [True, False])
def test_a_move_finishes_with_an_unreadable_block_but_first_reads_it_again(tmp_path, monkeypatch, recovers):
    server, unreadable = Server(tmp_path).fill(), BadSectors(monkeypatch).blocks
    unreadable.add((server.volume.path.stat().st_ino, 0))
    server.move("b", lambda _: recovers and unreadable.clear())
    assert (server.drives_with_data(), server.volume.read(4096, SIZE - 4096)) == (["b"], DATA[4096:])
    assert server.volume.read_intact(0, 4096) == (DATA[:4096] if recovers else None)


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("meanwhile", ["nothing", "overwritten", "returned"])
def test_the_zeros_that_replace_an_unreadable_block_never_pass_for_an_interrupted_write(
    tmp_path, monkeypatch, meanwhile, is_resumed
):
    server, unreadable = Server(tmp_path).fill(), BadSectors(monkeypatch).blocks
    volume, block = server.volume, {"overwritten": b"n" * 4096, "returned": DATA[:4096]}.get(meanwhile)
    unreadable.add((volume.path.stat().st_ino, 0))
    volume.checksums.flag(0, 1)
    copy_sidecars = SidecarCopy.copy

    def before_the_switch(_):
        monkeypatch.setattr(SidecarCopy, "copy", copy_sidecars)
        if meanwhile == "overwritten":
            assert not write(server.files.group, 0, block)
        elif meanwhile == "returned":
            unreadable.clear()
            assert volume.read_blocks(0, 4096)[0] == block

    monkeypatch.setattr(SidecarCopy, "copy", before_the_switch)
    if is_resumed:
        volume.tend()
        volume.tend()
        monkeypatch.setattr(move, "_BUSY_S", -1)
        with pytest.raises(OSError, match="keeps using"):
            server.move("b")
    server.move("b")
    assert (server.drives_with_data(), volume.read(4096, SIZE - 4096)) == (["b"], DATA[4096:])
    with contextlib.nullcontext() if block else pytest.raises(OSError, match="intact data at offset 0"):
        assert volume.read(0, 4096) == block


def test_a_block_that_was_partly_written_between_two_read_errors_does_not_expect_its_old_data(tmp_path, monkeypatch):
    server, unreadable = Server(tmp_path).fill(), BadSectors(monkeypatch).blocks
    unreadable.add(sector := (server.volume.path.stat().st_ino, 0))
    copy_sidecars = SidecarCopy.copy

    def before_the_switch(_):
        monkeypatch.setattr(SidecarCopy, "copy", copy_sidecars)
        unreadable.clear()
        assert not write(server.files.group, 512, b"n" * 512)
        unreadable.add(sector)

    monkeypatch.setattr(SidecarCopy, "copy", before_the_switch)
    server.move("b")
    assert (server.drives_with_data(), server.volume.read_intact(0, 4096)) == (["b"], None)
    assert server.volume.read_blocks(0, 4096)[1] != block_crcs(DATA[:4096])  # A snapshot could supply that data.


def test_an_unreadable_change_log_fails_only_one_attempt_of_a_move(tmp_path, monkeypatch):
    server, unreadable = Server(tmp_path).fill(), BadSectors(monkeypatch).blocks
    server.files.group.checkpoint()
    old = server.volume.changes.file  # While it is open, no new file gets its inode.
    unreadable.add((os.fstat(old.fileno()).st_ino, 8192 + (4 << 20)))
    with pytest.raises(OSError, match="Input/output"):
        server.move("b")
    server.move("b")
    assert (server.drives_with_data(), server.volume.read(0, SIZE)) == (["b"], DATA)


def test_a_failed_switch_without_a_change_log_does_not_approve_damage(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "injected")

    server = Server(tmp_path).fill()
    server.volume.sync_checksums()
    os.pwrite(server.volume.file().fileno(), bytes([DATA[0] ^ 0xFF]), 0)
    os.utime(server.volume.path, ns=(1, 1))  # The copy is newer, however coarse the clock is.
    with monkeypatch.context() as patch:
        patch.setattr(type(server.volume.changes), "close", fail)
        patch.setattr(type(server.files), "publish", fail)
        with pytest.raises(OSError, match="injected"):
            server.move("b")
    restarted = Server(server.root)
    restarted.volume.file()
    assert (restarted.volume.checksums.unconverted, restarted.volume.read_intact(0, 4096)) == (set(), None)
