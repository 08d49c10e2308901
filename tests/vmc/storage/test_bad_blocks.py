"""A bad or doubtful block is a durable state of that block, which copies keep and only its readers notice."""

import contextlib
import errno
import itertools
import os
from unittest import mock

import pytest
from awscrt.checksums import crc32c
from replica_rig import BLOCK, DATA, BadSectors, Replicas, checksum, flip, forget_checksums, write
from volume_files import SIZE

from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import moment, volume_checksums, volume_repair
from plasmacloud.vmc.storage.builtin.engine.recent_writes import Knowledge, new_point
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.builtin.engine.volume_repair import read_local, recover_chunk, share_findings
from plasmacloud.vmc.storage.builtin.files import drive_reads
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.page_cache import cached_pages

SECTOR = 512
OLD, NEW = (body + crc32c(body).to_bytes(4, "little") for body in (DATA[: BLOCK - 4], DATA[4:BLOCK]))


@pytest.fixture
def replicas(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", int)
    with Replicas(tmp_path) as rig:
        checksum(*rig.volumes)
        yield rig


def crash(replicas, *witnesses):
    """Reboot the primary just after a write to the first region, and let it settle that region alone."""
    assert not write(replicas.group, CHUNK_BYTES, DATA[CHUNK_BYTES:][:BLOCK])
    replicas.restart(0)
    replicas.primary.name_witnesses(frozenset(witnesses))
    with mock.patch.object(volume_checksums, "boot_id", return_value=os.urandom(8).hex()):
        checksum(replicas.primary)


def test_a_doubt_outlasts_copies_scrubs_and_a_second_crash_until_its_witness_returns(replicas):
    flip(replicas.paths[0], 0)
    crash(replicas, "1")
    assert (replicas.primary.read_blocks(0, SIZE)[0], replicas.scrub()) == (replicas.paths[0].read_bytes(), {})
    crash(replicas)
    replicas.resync(1)
    assert (replicas.intact(), replicas.primary.damage.doubts) == ([True] * 3, {})


def test_a_scrub_counts_as_load_on_the_drive_of_each_replica(replicas):
    replicas.link(1)
    replicas.scrub()
    assert [volume.meter.scrub_bytes for volume in replicas.volumes] == [len(DATA), len(DATA), 0]


def test_a_copy_of_a_disk_with_a_doubtful_block_is_logged(replicas):
    flip(replicas.paths[0], 0)
    crash(replicas, "1")
    with mock.patch.object(moment, "log") as log:
        replicas.group.capture([""], "", 0).close()
    assert log.warning.call_args.kwargs["blocks"] == 1


@pytest.mark.parametrize("state", ["partial", "emptied", "suspect"])
def test_a_witness_that_is_resynced_in_place_counts_unless_it_has_lost_data(replicas, state):
    flip(replicas.paths[0], 0)
    doubtful = replicas.paths[0].read_bytes()
    crash(replicas, "1")
    replicas.files[1].write_metadata(partial=True, suspect=state == "suspect")
    if state == "emptied":
        replicas.volumes[1].write(0, SIZE, None)
    replicas.resync(1)
    assert replicas.intact(DATA if state == "partial" else doubtful)[:2] == [True, True]


def test_a_witness_still_counts_if_the_disk_grows_before_its_resync_has_ended(replicas):
    flip(replicas.paths[0], 0)
    crash(replicas, "1")
    replicas.compare(1)
    replicas.group.grow(replicas.primary, 2 * SIZE)
    assert replicas.primary.read(0, BLOCK) == DATA[:BLOCK]


def test_a_truncated_replica_is_no_witness_although_its_link_restores_its_size(replicas):
    flip(replicas.paths[0], BLOCK)
    doubtful = replicas.paths[0].read_bytes()
    crash(replicas, "1")
    replicas.volumes[1].resize_for_resync(BLOCK)
    replicas.compare(1)
    assert replicas.primary.read(0, SIZE) == doubtful


def test_a_doubt_is_replicated_and_its_witness_repairs_all_replicas_after_a_failover(replicas):
    flip(replicas.paths[0], 0)
    crash(replicas, "1")
    replicas.resync(2)
    share_findings(replicas.primary, *replicas.group.links(replicas.primary))
    replicas.files.reverse()
    replicas.restart(0)
    replicas.link(2)
    assert (replicas.scrub(), replicas.intact()) == ({}, [False, True, False])
    replicas.resync(1)
    assert replicas.intact() == [True] * 3


@pytest.mark.parametrize("use", ["read", "partial write", "identical write"])
def test_a_witness_does_not_change_a_doubtful_block_that_the_guest_has_used(replicas, use):
    flip(replicas.paths[0], 0)
    crash(replicas, "1")
    if use == "read":
        replicas.primary.read(0, SECTOR)
    else:
        assert not write(replicas.group, 0, b"new" if use == "partial write" else replicas.paths[0].read_bytes())
    used = replicas.paths[0].read_bytes()
    replicas.primary.sync_checksums()
    crash(replicas)
    replicas.resync(1)
    assert replicas.intact(used) == [True, True, False]
    assert replicas.primary.damage.unverified_blocks == (use != "identical write")


def test_a_replica_that_had_left_before_the_crash_does_not_undo_a_flushed_write(replicas):
    assert not write(replicas.group, 0, b"new")
    replicas.primary.checksums.store(0, BLOCK, DATA[:BLOCK])
    crash(replicas, "2")
    replicas.resync(1)
    assert replicas.intact(b"new" + DATA[3:]) == [True, True, False]


def test_an_outdated_replica_repairs_a_block_beside_a_write_that_it_has_missed(replicas):
    flip(replicas.paths[0], 0)
    assert not write(replicas.group, BLOCK, b"new")
    replicas.resync(1)
    assert replicas.intact(DATA[:BLOCK] + b"new" + DATA[BLOCK + 3 :]) == [True, True, False]


@pytest.mark.parametrize("problem", [Problem.CHECKSUM, Problem.UNREADABLE, Problem.CONFLICT])
def test_a_guest_rewrites_a_bad_block_sector_by_sector_across_crashes(replicas, monkeypatch, problem):
    if problem is Problem.CONFLICT:
        replicas.volumes[1].write(0, 5, b"other")
        replicas.link(1)
    else:
        (flip if problem is Problem.CHECKSUM else BadSectors(monkeypatch).add)(replicas.paths[0], 0)
    assert replicas.scrub() == {0: problem}
    for offset in range(0, BLOCK, SECTOR):
        with pytest.raises(BadBlock):
            replicas.primary.read(offset, SECTOR)
        assert not write(replicas.group, offset, b"x" * SECTOR)
        replicas.primary.sync()
        crash(replicas)
        assert replicas.primary.read(0, offset + SECTOR) == b"x" * (offset + SECTOR)
    assert replicas.scrub() == {}


def test_a_rebuild_sends_a_block_that_was_unreadable_only_for_a_while(replicas, monkeypatch):
    replicas.volumes[1].write(0, SIZE, None)
    (unreadable := BadSectors(monkeypatch).blocks).add((replicas.paths[0].stat().st_ino, 0))
    replicas.resync(1)
    assert replicas.volumes[1].read_intact(0, BLOCK) is None
    unreadable.clear()
    share_findings(replicas.primary, *replicas.group.links(replicas.primary))
    assert (replicas.intact(), replicas.volumes[1].damage.blocks) == ([True] * 3, {})


def fail_reads(path, fails):
    """Return a context in which the reads of a file fail if ``fails`` returns True for their offset."""
    inode, pread = path.stat().st_ino, os.pread

    def failing(descriptor, length, offset):
        if os.fstat(descriptor).st_ino == inode and fails(offset):
            raise OSError(errno.EIO, "injected")
        return pread(descriptor, length, offset)

    return mock.patch.object(os, "pread", failing)


@pytest.mark.parametrize("way", ["resync", "offer"])
@pytest.mark.parametrize("dirty_chunk", [None, 1])
def test_an_outage_of_the_drive_fails_a_repair_and_changes_no_replica(replicas, dirty_chunk, way):
    assert not write(replicas.group, 0, NEW)
    os.fsync(replicas.primary.file().fileno())
    with (
        fail_reads(replicas.paths[0], lambda offset: offset // CHUNK_BYTES != dirty_chunk),
        mock.patch.object(drive_reads, "is_cached", lambda _, offset: offset // CHUNK_BYTES == dirty_chunk),
        pytest.raises(OSError, match="fails all reads"),
    ):
        bring_back(replicas, way)
    assert (replicas.primary.read(0, SIZE), replicas.volumes[1].read(0, SIZE)) == (NEW + DATA[BLOCK:], DATA)
    replicas.restart()
    replicas.resync(1)
    assert (replicas.volumes[1].read(0, SIZE), replicas.primary.damage.blocks) == (NEW + DATA[BLOCK:], {})


def test_intermittent_read_errors_put_no_bad_block_into_a_copy(replicas):
    attempts = {offset: itertools.count() for offset in range(0, SIZE, BLOCK)}
    with (
        fail_reads(replicas.paths[0], lambda offset: (next(attempts[offset]) + 1) % (5 + offset // BLOCK % 2)),
        mock.patch.object(replicas.primary, "has_outage", return_value=False),
        mock.patch.object(volume_repair, "_REREAD_S", float("inf")),
    ):
        assert replicas.primary.read_blocks(0, SIZE) == (DATA, block_crcs(DATA))


def test_a_resync_completes_around_a_run_of_bad_sectors_at_the_start_of_a_volume(replicas, monkeypatch):
    replicas.volumes[1].write(0, SIZE, None)
    os.fsync(replicas.primary.file().fileno())
    inode = replicas.paths[0].stat().st_ino
    BadSectors(monkeypatch).blocks.update((inode, offset) for offset in range(0, 2 * CHUNK_BYTES, BLOCK))
    monkeypatch.setattr(drive_reads, "is_cached", lambda *_: False)  # The test's file system may be in memory.
    replicas.resync(1)
    assert sorted(replicas.volumes[1].damage.blocks) == list(range(2 * CHUNK_BYTES // BLOCK))
    assert replicas.volumes[1].read(2 * CHUNK_BYTES, CHUNK_BYTES) == DATA[2 * CHUNK_BYTES : 3 * CHUNK_BYTES]


def test_an_unreadable_block_that_an_outdated_replica_cannot_prove_is_intact_when_it_returns(replicas, monkeypatch):
    part_ways(replicas, "unknown")
    assert not write(replicas.group, 0, NEW)
    (unreadable := BadSectors(monkeypatch).blocks).add((replicas.paths[0].stat().st_ino, 0))
    replicas.resync(1)
    for link in replicas.group.links(replicas.primary):
        link.strict = link.identical = True
    replicas.group.checkpoint()
    assert replicas.scrub() == {0: Problem.UNREADABLE}
    unreadable.clear()
    assert replicas.scrub() == {}
    assert [volume.read(0, BLOCK) for volume in replicas.volumes[:2]] == [NEW, NEW]


def test_zeros_that_a_guest_writes_to_an_unreadable_block_are_not_damage_after_a_crash(replicas, monkeypatch):
    BadSectors(monkeypatch).add(replicas.paths[0], 0)
    assert replicas.scrub() == {0: Problem.UNREADABLE}
    replicas.primary.sync_checksums()
    with mock.patch.object(replicas.primary.checksums, "store_crcs"):
        assert not write(replicas.group, 0, bytes(BLOCK))
    crash(replicas)
    replicas.resync(1)
    assert [volume.read(0, BLOCK) for volume in replicas.volumes[:2]] == [bytes(BLOCK)] * 2


def test_zeros_that_make_a_bad_sector_writable_are_still_bad_after_a_crash(replicas, monkeypatch):
    BadSectors(monkeypatch).add(replicas.paths[0], 0)
    assert replicas.scrub() == {0: Problem.UNREADABLE}
    replicas.primary.sync_checksums()
    assert not write(replicas.group, 0, bytes(SECTOR))
    crash(replicas)
    with pytest.raises(BadBlock):
        replicas.primary.read(SECTOR, SECTOR)


def test_a_doubtful_block_that_is_accepted_at_once_counts_as_changed(replicas):
    replicas.group.checkpoint()
    flip(replicas.paths[0], 0)
    replicas.primary.checksums.flag(0, 1)
    replicas.primary.read(0, BLOCK)
    assert replicas.primary.chunks(replicas.primary.checkpoints()[-1], 0) == [0]


def test_a_replica_without_checksums_detects_damage_that_follows_its_resync(replicas):
    forget_checksums(replicas.volumes[1])
    replicas.compare(1)()
    flip(replicas.paths[1], 0)
    checksum(replicas.volumes[1])
    assert replicas.volumes[1].read_intact(0, BLOCK) is None
    assert (replicas.scrub(), replicas.intact()) == ({}, [True] * 3)


def test_a_comparison_of_parts_of_blocks_stores_the_checksums_of_the_whole_blocks(replicas):
    forget_checksums(replicas.volumes[1])
    replicas.link(1).control(wire.Digest([(SECTOR, BLOCK), (SIZE - SECTOR, SECTOR)])).get()
    assert replicas.volumes[1].read_intact(0, SIZE) == DATA
    flip(replicas.paths[1], 0)
    assert replicas.volumes[1].read_intact(0, BLOCK) is None


def test_a_partial_write_to_a_hole_of_an_empty_volume_condemns_nothing_during_an_outage(replicas):
    replicas.primary.write(0, SIZE, None)
    inode, pread = replicas.paths[0].stat().st_ino, os.pread

    def failing(descriptor, length, offset):
        if os.fstat(descriptor).st_ino == inode:
            raise OSError(errno.EIO, "injected")
        return pread(descriptor, length, offset)

    with mock.patch.object(os, "pread", failing):
        assert write(replicas.group, 0, DATA[:SECTOR]) == errno.EIO
    assert replicas.primary.read(0, BLOCK) == bytes(BLOCK)


def part_ways(replicas, history):
    """Give all replicas the block `OLD`, and then a common sync point, a common checkpoint or neither."""
    point = new_point(())
    for volume in replicas.volumes:
        volume.write(0, BLOCK, OLD)
        if history == "checkpoint":
            volume.begin_checkpoint(1, pinned=False)()
        elif history == "point":
            volume.changes.recent.begin(point, Knowledge.ALL)
            volume.changes.store_point(point)


def bring_back(replicas, way):
    if way == "resync":
        replicas.resync(1)
    else:
        recover_chunk(replicas.primary, (), 0, offered={"1": read_local(replicas.volumes[1], 0)})


@pytest.mark.parametrize("way", ["resync", "offer"])
@pytest.mark.parametrize("history", ["point", "checkpoint", "unknown"])
@pytest.mark.parametrize("is_readable", [True, False])
def test_an_older_version_with_the_same_crc_is_kept_but_repairs_nothing(
    replicas, monkeypatch, is_readable, history, way
):
    part_ways(replicas, history)
    assert not write(replicas.group, 0, NEW)
    (flip if is_readable else BadSectors(monkeypatch).add)(replicas.paths[0], 0)
    bring_back(replicas, way)
    keeper = replicas.volumes[way == "resync"]
    for volume in (replicas.primary, keeper):
        with pytest.raises(BadBlock):
            volume.read(0, 1)
    assert keeper.path.read_bytes().startswith(OLD)


@pytest.mark.parametrize("way", ["resync", "offer"])
@pytest.mark.parametrize("history", ["point", "checkpoint", "unknown"])
def test_an_outdated_replica_repairs_a_block_if_its_history_or_its_content_proves_the_version(
    replicas, monkeypatch, history, way
):
    part_ways(replicas, history)
    assert not write(replicas.group, BLOCK if history == "point" else CHUNK_BYTES, NEW)
    if history == "unknown":
        os.pwrite(replicas.primary.file().fileno(), bytes(SECTOR), 0)
    else:
        BadSectors(monkeypatch).add(replicas.paths[0], 0)
    bring_back(replicas, way)
    assert replicas.primary.read(0, BLOCK) == OLD


def test_a_copied_bad_block_does_not_let_another_version_with_its_crc_pass(replicas):
    part_ways(replicas, "unknown")
    assert not write(replicas.group, 0, NEW)
    flip(replicas.paths[0], 0)
    for _ in range(2):
        replicas.volumes[1].write_blocks(0, *replicas.primary.read_blocks(0, BLOCK))
        with pytest.raises(BadBlock):
            replicas.volumes[1].read(0, 1)
        assert replicas.paths[1].read_bytes().startswith(OLD)


def test_a_copied_bad_block_overwrites_neither_an_intact_one_nor_the_other_side_of_a_conflict(replicas):
    replicas.volumes[1].write(0, 5, b"other")
    replicas.link(1)
    assert replicas.scrub() == {0: Problem.CONFLICT}
    replicas.restart()
    flip(replicas.paths[0], CHUNK_BYTES)
    replicas.volumes[1].write_blocks(0, *replicas.primary.read_blocks(0, SIZE))
    assert replicas.intact(b"other" + DATA[5:])[1]
    with pytest.raises(BadBlock):
        replicas.volumes[1].read(0, 1)


@pytest.mark.parametrize("is_open", [True, False])
def test_a_deleted_file_fails_its_replica(replicas, is_open):
    if not is_open:
        replicas.group.close()
    replicas.primary.check_present()
    replicas.paths[0].unlink()
    replicas.primary.check_present()
    assert replicas.faults == [Fault.READ]


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_scrub_leaves_the_page_cache_as_it_is(replicas, is_cached):
    os.fsync(descriptor := replicas.primary.file().fileno())
    if not is_cached:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    before = cached_pages(descriptor, 0, SIZE)
    assert (replicas.scrub(), cached_pages(descriptor, 0, SIZE)) == ({}, before)


@pytest.mark.parametrize("action", ["read", "write"])
def test_a_failed_second_read_does_not_condemn_a_block_without_a_checksum(replicas, monkeypatch, action):
    forget_checksums(volume := replicas.primary)
    sectors, derive = BadSectors(monkeypatch), OldChecksums.crcs

    def derive_during_an_error(*arguments):
        sectors.blocks.add((volume.path.stat().st_ino, BLOCK))
        try:
            return derive(*arguments)
        finally:
            sectors.blocks.clear()

    with monkeypatch.context() as patch:
        patch.setattr(OldChecksums, "crcs", derive_during_an_error)
        if action == "write":
            assert not write(replicas.group, BLOCK, DATA[BLOCK : BLOCK + 512])
        else:
            assert volume.read(BLOCK, BLOCK) == DATA[BLOCK : 2 * BLOCK]
    assert (volume.read(0, len(DATA)), volume.damage.blocks) == (DATA, {})


def test_a_modification_time_that_could_not_be_synced_does_not_discard_the_checksums(replicas):
    path = replicas.paths[0]
    with mock.patch("os.fsync", side_effect=OSError(errno.EIO, "injected")), contextlib.suppress(OSError):
        replicas.group.close()
    os.utime(path, ns=(0, 10**18))  # A power cut has brought back an older time.
    flip(path, 0)
    replicas.restart(0)
    assert (replicas.primary.read_intact(0, BLOCK), replicas.primary.checksums.unconverted) == (None, set())
