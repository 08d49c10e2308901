"""Resyncs and point-in-time views leave the reserve free, and give way to guests."""

import contextlib
import errno
import os

import pytest
from replica_rig import DATA, OPEN, Replicas, write
from volume_files import SIZE, opened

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
            files.write_note(partial=True)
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
        replicas.files[1].write_note(partial=True)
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
        replicas.files[1].write_note(partial=True)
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
    set_free(CHUNK_BYTES)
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
