"""A volume keeps its flushed writes through a power cut, and its change log and checksums stay truthful."""

import asyncio
import contextlib
import errno
import os
from unittest.mock import Mock

import pytest
from disk_rig import DISK, SIZE, first_bytes, intercepted, open_files
from replica_rig import BLOCK, OPEN, checksum, flip, write

from plasmacloud.vmc.storage.builtin.disk.rollback import restore_volume
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.scrub import origins
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES


@pytest.fixture
def files(crashes):
    files = open_files(crashes.root)
    files.create("", SIZE)
    return files


@pytest.mark.parametrize(
    "persist",
    [
        pytest.param(lambda group, volume: group.flush_and_wait(volume), id="flush"),
        pytest.param(lambda group, _: group.sync(), id="sync"),
        pytest.param(lambda _, volume: volume.sync_quietly(), id="background sync"),
        pytest.param(lambda group, _: group.checkpoint(), id="checkpoint"),
        pytest.param(lambda _, volume: volume.tend(), id="tend"),
        pytest.param(lambda group, _: group.close(), id="close"),
        pytest.param(lambda group, _: group.reset(), id="reset"),
    ],
)
def test_writes_and_discards_survive_once_they_are_synced(crashes, files, persist):
    group, volume = files.group, files.group.volumes[""]
    with crashes.recording("...."):
        for data, expected in ((b"a", "a..."), (None, "....")):
            group.write(OPEN, volume, 0, 1, data, int)
            persist(group, volume)
            crashes.acknowledge(expected)
    crashes.verify(lambda: first_bytes(volume.path))


def test_the_disputed_version_of_a_block_is_durable_before_its_replica_is_deleted(crashes, files):
    volume = files.group.volumes[""]
    write(files.group, 0, b"a" * BLOCK)
    checksum(volume)
    with crashes.recording("a..."):
        volume.store_disputed(0, b"b" * BLOCK)
        crashes.acknowledge("b...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_a_block_from_the_origin_of_a_clone_is_durable_once_it_counts_as_repaired(crashes, files):
    volume, original = files.group.volumes[""], b"a" * BLOCK
    write(files.group, 0, original)
    checksum(volume)
    flip(volume.path, 0, mask=ord("a") ^ ord("x"))
    volume.read_blocks(0, BLOCK)
    disk = Mock(replica=Mock(files=files), volumes=lambda: [""])
    with crashes.recording("x..."):
        assert asyncio.run(origins._restore(disk, Mock(synced=()), "", {0: original}))
        crashes.acknowledge("a...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_a_flush_after_a_restart_covers_the_writes_of_the_killed_process(crashes, files):
    with crashes.recording("...."):
        write(files.group, 0, b"a")
        open_files(crashes.root).group.sync()
        crashes.acknowledge("a...")
    crashes.verify(lambda: first_bytes(files.directory.path(DISK)))


def test_a_write_that_arrives_during_a_sync_is_covered_by_the_next_one(crashes, files, monkeypatch):
    volume = files.group.volumes[""]
    write(files.group, 0, b"a")
    with crashes.recording("a..."):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", lambda _: write(files.group, 0, b"b"))
            volume.sync()
        volume.sync()
        crashes.acknowledge("b...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_closing_a_volume_fails_if_its_writes_cannot_be_synced(files):
    volume = files.group.volumes[""]
    write(files.group, 0, b"a")
    failure = Mock(side_effect=OSError(errno.EIO, "injected"))
    with intercepted("fdatasync", volume.path, failure), pytest.raises(OSError, match="injected"):
        volume.close()


def test_growth_a_repair_and_a_rollback_survive(crashes, files, tmp_path):
    group, volume = files.group, files.group.volumes[""]
    (snapshot := tmp_path / "snapshot.raw").write_bytes(b"s")
    volume.sync()
    with crashes.recording("...."):
        group.grow(volume, SIZE + CHUNK_BYTES)
        crashes.acknowledge(".....")
        volume.rewrite({0: b"r".ljust(BLOCK, b"\0")})
        crashes.acknowledge("r....")
        restore_volume(group, OPEN, volume, snapshot, 0, max, StoredFiles(snapshot.parent))
        crashes.acknowledge("s....")
    crashes.verify(lambda: first_bytes(volume.path))


def _detects_damage(volume):
    """Return whether the first block, which must be readable, is refused after a bit has flipped."""
    volume.read(0, BLOCK)
    flip(volume.path, 9)
    with contextlib.suppress(OSError):
        return not volume.read(0, BLOCK)
    return True


def _write_with_failing_log(group, volume):
    with intercepted("pwrite", volume.path.with_suffix(".changes"), Mock(side_effect=OSError(errno.EIO, "injected"))):
        write(group, 2 * CHUNK_BYTES, b"x")


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda group, _: group.checkpoint(), id="checkpoint"),
        pytest.param(lambda _, volume: checksum(volume), id="checksums"),
        pytest.param(lambda group, _: group.close(), id="close"),
        pytest.param(
            lambda group, volume: (group.checkpoint(), _write_with_failing_log(group, volume)), id="log fails"
        ),
    ],
)
def test_the_change_log_lists_every_changed_chunk_and_no_write_looks_like_damage(crashes, files, event):
    group, volume = files.group, files.group.volumes[""]
    write(group, 0, b"a")
    group.checkpoint()
    checksum(volume)
    (first,) = volume.checkpoints()
    with crashes.recording():
        write(group, CHUNK_BYTES, b"b")
        event(group, volume)
        volume.write(0, 1, b"c")

    def recover():
        volume = open_files(crashes.root).group.volumes[""]
        for checkpoint in volume.checkpoints():
            then, now = "a..." if checkpoint == first else "ab..", first_bytes(volume.path)
            listed = {chunk for region in volume.regions(checkpoint) for chunk in volume.chunks(checkpoint, region)}
            assert listed >= {chunk for chunk in range(4) if then[chunk] != now[chunk]}
        assert volume.read(0, SIZE) == volume.path.read_bytes()
        return bool(volume.checkpoints()) and not volume.checksums.unconverted

    assert any(crashes.verify(recover, accepts=lambda *_: True))


def test_a_checkpoint_survives_and_lost_checksums_are_computed_again(crashes, files):
    checksum(files.group.volumes[""])
    with crashes.recording(0):
        write(files.group, 0, b"a")
        files.group.checkpoint()
        crashes.acknowledge(1)
        checksum(files.group.volumes[""])

    def recover():
        checksum(volume := open_files(crashes.root).group.volumes[""])
        assert _detects_damage(volume)
        return len(volume.checkpoints())

    crashes.verify(recover)


def test_a_new_pool_keeps_its_volumes_its_generation_and_their_deletion(crashes):
    directory = crashes.root / "new" / "pool"
    with crashes.recording(([], 0)):
        files = open_files(directory)
        files.create("", SIZE)
        crashes.acknowledge(([""], 0))
        for generation in (1, 2):
            files.write_metadata(generation=generation)
            crashes.acknowledge(([""], generation))
        files.create("data", SIZE)
        crashes.acknowledge((["", "data"], 2))
        files.remove_volume("data")
        crashes.acknowledge(([""], 2))
    crashes.verify(lambda: (sorted((files := open_files(directory)).sizes), files.metadata.generation))


def test_a_disk_that_is_being_deleted_never_has_volumes_without_its_generation(crashes, files):
    files.create("data", SIZE)
    files.write_metadata(generation=7)
    with crashes.recording(7):
        files.remove()
        crashes.acknowledge(0)

    def recover():
        files = open_files(crashes.root)
        assert files.metadata.generation or not files.sizes
        return files.metadata.generation

    crashes.verify(recover)


def test_a_server_keeps_the_name_under_which_it_registers(crashes, files):
    path = crashes.root / "server"
    with crashes.recording(False):
        crashes.acknowledge(files.directory.server_name())
    crashes.verify(lambda: path.exists() and files.directory.server_name())


def test_the_first_checkpoint_and_the_checksums_of_resting_data_survive(crashes, files):
    with crashes.recording((0, False)):
        write(files.group, 0, b"a")
        files.group.checkpoint()
        crashes.acknowledge((1, True))

    def recover():
        volume = open_files(crashes.root).group.volumes[""]
        return len(volume.checkpoints()), _detects_damage(volume) and bool(volume.checkpoints())

    crashes.verify(recover)


def test_checksums_that_are_computed_later_never_describe_data_that_a_power_cut_takes_away(crashes, files):
    volume = files.group.volumes[""]
    with crashes.recording(True):
        write(files.group, 0, b"a")
        volume.forget_changes()
        volume.begin_checkpoint(0, pinned=False)
        volume.settle(0)
        volume.sync_checksums()
    crashes.verify(lambda: bool(open_files(crashes.root).group.volumes[""].read(0, SIZE)))


def test_known_damage_is_not_taken_for_an_interrupted_write_after_a_power_cut(crashes, files):
    volume = files.group.volumes[""]
    write(files.group, 0, b"a")
    flip(volume.path, 0)
    with crashes.recording([]):
        with pytest.raises(OSError, match="no available replica"):
            volume.read(0, 1)
        crashes.acknowledge([0])

    def recover():
        checksum(volume := open_files(crashes.root).group.volumes[""])
        return list(volume.damage.unrepaired)

    crashes.verify(recover)


@pytest.mark.parametrize("is_closed", [False, True])
def test_checksums_stay_invalid_after_another_program_has_edited_the_volume(crashes, files, is_closed):
    volume = files.group.volumes[""]
    far = 128 * REGION_BYTES  # Its stamp is not adjacent to the header, so the harness loses each of them separately.
    volume.grow(far + SIZE)
    write(files.group, 0, b"a")
    checksum(volume)
    flip(volume.path, 0)
    if is_closed:
        files.group.close()
    os.utime(volume.path, ns=(0, 1 if is_closed else volume.path.stat().st_mtime_ns + 10**9))
    with crashes.recording(b"`"):
        write(open_files(crashes.root).group, far, b"b")
    crashes.verify(lambda: open_files(crashes.root).group.volumes[""].read(0, 1))


@pytest.mark.parametrize("in_batch", [True, False])
def test_a_write_waits_for_a_sync_when_the_backlog_is_full(crashes, files, monkeypatch, in_batch):
    volume = files.group.volumes[""]
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.engine.volume.BACKLOG_BYTES", 0)
    with crashes.recording("...."):
        write(files.group, 0, b"a")
        write(files.group, 1, b"b") if in_batch else volume.write(1, 1, b"b")
        crashes.acknowledge("a...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_a_write_is_not_damage_if_a_power_cut_takes_its_modification_time_and_the_log(crashes, files):
    volume = files.group.volumes[""]
    write(files.group, 0, b"a")
    files.group.close()
    closed_ns = volume.path.stat().st_mtime_ns
    with crashes.recording(True):
        write(files.group, 0, b"b")
        volume.sync()

    def recover():
        os.utime(volume.path, ns=(0, closed_ns))
        volume.path.with_suffix(".changes").unlink()
        return bool(open_files(crashes.root).group.volumes[""].read(0, SIZE))

    crashes.verify(recover)
