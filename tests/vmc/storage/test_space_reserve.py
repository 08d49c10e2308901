"""Resyncs and point-in-time views leave the reserve free, and give way to guests."""

import asyncio
import contextlib
import errno
import os
from unittest import mock

import pytest
from replica_rig import DATA, OPEN, Replicas, write
from volume_files import SIZE, opened

from plasmacloud.base.files.free_space import Space
from plasmacloud.vmc.storage.builtin.engine import floor
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.files import health
from plasmacloud.vmc.storage.builtin.replication import staged_resync
from plasmacloud.vmc.storage.builtin.replication.staged_resync import StagedResync
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import wait_until

RESERVE = 4 * CHUNK_BYTES


@pytest.fixture
def set_free(monkeypatch):
    return lambda free_bytes: monkeypatch.setattr(reserve, "space", lambda _: (free_bytes, RESERVE))


def test_a_view_fails_instead_of_using_the_reserve(tmp_path, set_free):
    group, _ = opened(tmp_path)
    assert not write(group, 0, DATA)
    with contextlib.closing(group.capture([""], "", 0)) as moment:
        set_free(RESERVE)
        assert not write(group, 0, b"new")
        with pytest.raises(OSError, match="reserved for the writes of guests"):
            moment.read("", 0, 512)


def test_a_stage_and_a_view_give_way_before_a_write_to_another_disk_fails(tmp_path, monkeypatch):
    with Replicas(tmp_path) as disks, contextlib.closing(disks.files[1].group.capture([""], "", 0)) as moment:
        disks.files[2].staged.begin()
        for files in disks.files[1:]:
            assert not write(files.group, 0, b"new")
        pwrite = os.pwrite

        def write_if_space(*arguments):
            if disks.paths[2].with_suffix(".stage").stat().st_size:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return pwrite(*arguments)

        monkeypatch.setattr(os, "pwrite", write_if_space)
        assert (write(disks.group, 0, b"guest"), disks.faults) == (0, [])
        for aborted in (lambda: moment.read("", 0, 512), lambda: disks.files[2].staged.apply(OPEN)):
            with pytest.raises(OSError, match="reserved for the writes of guests"):
                aborted()
        disks.files[2].staged.recover()
        assert disks.intact() == [False, False, True]


@pytest.mark.parametrize("fits", [False, True])
def test_after_an_overflow_the_old_replica_is_given_up_only_if_the_new_one_fits(tmp_path, set_free, fits):
    group, volume = opened(tmp_path)
    staged = StagedResync(group, tmp_path / "index")
    volume.primary_bytes = CHUNK_BYTES if fits else SIZE
    assert not staged.choose_in_place()
    staged.begin()
    set_free(RESERVE + CHUNK_BYTES)
    assert write(group, 0, DATA) == errno.ENOSPC
    staged.recover()
    assert staged.choose_in_place() == fits


def test_a_resync_in_place_may_overwrite_but_not_allocate_within_the_reserve(tmp_path, set_free):
    with Replicas(tmp_path) as replicas:
        for files in replicas.files[1:]:
            files.write_metadata(partial=True)
        replicas.volumes[1].write(0, 3, b"old")
        replicas.volumes[2].write(0, CHUNK_BYTES, None)
        set_free(RESERVE)
        replicas.resync(1)
        with pytest.raises(ConnectionError, match="its disk is full"):
            replicas.resync(2)
        assert replicas.intact() == [True, True, False]


@pytest.mark.parametrize("state", ["new", "finished", "outdated"])
def test_only_a_new_and_unfinished_replica_gives_way(tmp_path, state):
    with Replicas(tmp_path, 2) as replicas:
        replicas.files[1].write_metadata(partial=True)
        if state == "outdated":
            replicas.files[1].group.checkpoint()
        link = replicas.link(1, in_sync=False)
        (link.control(wire.Finish([""])) if state == "finished" else link.ask(wire.FLUSH)).get()
        reserve.reclaim(tmp_path)
        assert replicas.paths[1].read_bytes() == (bytes(SIZE) if state == "new" else DATA)
        if state == "new":
            with pytest.raises(ConnectionError):
                link.control(wire.Finish([""])).get()


def test_a_new_replica_that_would_not_fit_takes_no_space(tmp_path, set_free):
    with Replicas(tmp_path, 2) as replicas:
        replicas.files[1].write_metadata(partial=True)
        volume, receiver = replicas.volumes[1], replicas.listener.exports["1"]
        volume.write(0, SIZE, None)
        set_free(RESERVE + CHUNK_BYTES)
        assert receiver.has_space_for(volume, 0, 512)
        replicas.link(1, in_sync=False)
        wait_until(lambda: volume.primary_bytes, "the primary has announced its size")
        assert not receiver.has_space_for(volume, 0, 512)


@pytest.mark.parametrize("crash_at", range(3))
def test_a_stage_shrinks_as_it_is_applied_and_survives_a_crash_meanwhile(tmp_path, monkeypatch, set_free, crash_at):
    group, volume = opened(tmp_path)
    staged, expected, freed = StagedResync(group, tmp_path / "index"), bytearray(SIZE), []
    staged.begin()
    for offset in range(0, SIZE, 2 * CHUNK_BYTES):
        assert not write(group, offset, b"new")
        expected[offset : offset + 3] = b"new"
    set_free(4096)
    monkeypatch.setattr(staged_resync, "batches", lambda ranges: ([each] for each in ranges))
    free = staged_resync.write_at

    def free_and_crash(*arguments):
        reserve.reclaim(tmp_path)  # A sealed stage must not give way.
        freed.append(free(*arguments))
        if len(freed) == crash_at + 1:
            raise SystemExit

    monkeypatch.setattr(staged_resync, "write_at", free_and_crash)
    with pytest.raises(SystemExit):
        staged.apply(OPEN)
    assert volume.path.with_suffix(".stage").read_bytes().count(b"new") == 2 - crash_at
    StagedResync(opened(tmp_path)[0], tmp_path / "index").recover()
    assert volume.path.read_bytes() == expected


@pytest.fixture
def drive(tmp_path, monkeypatch):
    """Return a function that sets the free space, in floors, and lets the drive's health check see it."""

    def leave(floors):
        for module in (floor, health):
            monkeypatch.setattr(module, "measure", lambda _: Space(50 << 20, int(floors * (1 << 20))))
        asyncio.run(health.DriveHealth(tmp_path).check())

    monkeypatch.setattr(floor, "_CREDIT_S", 0)
    (tmp_path / "disks").mkdir()
    return leave


def test_at_the_floor_a_guest_may_overwrite_but_not_allocate(tmp_path, drive):
    group, volume = opened(tmp_path / "disks")
    export = DiskExport("guest", group)
    assert not write(group, 0, b"x" * 4096)
    drive(0.9)
    assert export.has_space_for(volume, 4096, 512), "a drive that was full before the upgrade has no floor yet"
    drive(10)
    drive(0.9)
    assert export.has_space_for(volume, 512, 512)
    assert not export.has_space_for(volume, 0, 8192)
    drive(1.1)
    assert export.has_space_for(volume, 0, 8192)


def test_a_secondary_accepts_writes_down_to_half_of_the_floor(tmp_path, drive):
    with Replicas(tmp_path, 2) as replicas:
        volume, receiver = replicas.volumes[1], replicas.listener.exports["1"]
        replicas.files[1].write_metadata(partial=False)
        (volume.path.parents[1] / health.FLOOR_MARKER).touch()
        volume.write(0, SIZE, None)
        drive(0.6)
        assert receiver.has_space_for(volume, 0, 512)
        drive(0.4)
        assert not receiver.has_space_for(volume, 0, 512)


def test_a_narrowed_view_keeps_only_the_changed_chunks_that_are_unread(tmp_path):
    group, volume = opened(tmp_path)
    assert not write(group, 0, DATA)
    with contextlib.closing(group.capture([""], "", 0)) as first:
        assert not write(group, CHUNK_BYTES, b"a" * 2 * CHUNK_BYTES)
    with contextlib.closing(group.capture([""], "", int(first.checkpoint, 16))) as moment:
        moment.narrow("", 0, True)
        assert not write(group, 0, b"b" * SIZE)
        moment.narrow("", 2 * CHUNK_BYTES, False)
        assert moment.read("", 2 * CHUNK_BYTES, CHUNK_BYTES) == b"a" * CHUNK_BYTES
        for chunk in (0, 1, 3):
            with pytest.raises(OSError, match="given up"):
                moment.read("", chunk * CHUNK_BYTES, 512)
        assert volume.observers[0].give_way() == CHUNK_BYTES


def test_narrowing_a_view_writes_nothing_if_the_file_system_has_no_holes(tmp_path):
    group, _ = opened(tmp_path)
    assert not write(group, 0, DATA)
    with contextlib.closing(group.capture([""], "", 0)) as moment:
        assert not write(group, 0, b"b" * SIZE)
        libc = mock.Mock(fallocate=mock.Mock(side_effect=OSError(errno.EOPNOTSUPP, "no holes")))
        with (
            mock.patch("plasmacloud.base.files.sparse_files._libc", libc),
            mock.patch("os.pwrite", wraps=os.pwrite) as pwrite,
        ):
            moment.narrow("", SIZE, False)
        assert not pwrite.called
