"""What becomes of flushed data when a second fault precedes the recovery from the first."""

import contextlib
import errno
import os
from unittest.mock import Mock, patch

import pytest
from disk_rig import DISK, SIZE, DiskServer, intercepted, open_files
from nbd_client import Failed
from replica_rig import BLOCK, DATA, BadSectors, checksum, flip, write

from plasmacloud.base.boot_id import boot_id
from plasmacloud.vmc.storage.builtin.decisions.state import Adopt, Attach, Condition, MirrorState, OpenIncoming
from plasmacloud.vmc.storage.builtin.engine import sync_intents
from plasmacloud.vmc.storage.builtin.files import drive_reads, links
from plasmacloud.vmc.storage.builtin.files.crc_file import INTENT_AT, CrcFile
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock
from support.memory_store import asynchronous
from support.wait import wait_until_async

SECTOR = 512
OLD, NEW = DATA[:BLOCK], DATA[BLOCK : 2 * BLOCK]


def failing(number=errno.EIO):
    return Mock(side_effect=OSError(number, "injected"))


def flushed(directory, data):
    """Return the files of a disk whose only data is this, with checksums that are not in doubt."""
    files = open_files(directory)
    volume = files.create("", SIZE)
    assert not write(files.group, 0, data)
    checksum(volume)
    files.write_metadata(generation=1, crcs="kept")
    return files, volume


@pytest.mark.parametrize("blocks", [1, 12])
def test_a_partial_write_during_an_outage_keeps_the_block_of_a_nearly_empty_volume(tmp_path, blocks):
    files, volume = flushed(tmp_path, OLD * blocks)
    with intercepted("pread", volume.path, failing()), patch.object(drive_reads, "read_uncached", failing()):
        error = write(files.group, 0, NEW[:SECTOR])
    assert (volume.read(0, blocks * BLOCK), error) == (OLD * blocks, errno.EIO)


def test_an_outage_condemns_no_zeros_whose_checksums_are_lost(tmp_path):
    files, volume = flushed(tmp_path, data := OLD + bytes(BLOCK))
    files.group.close()
    volume.checksums.path.unlink()
    files.open_volumes()
    files.derive_checksums()
    with (
        intercepted("pread", volume.path, failing()),
        patch.object(drive_reads, "read_uncached", failing()),
        pytest.raises(OSError, match="fails all reads"),
    ):
        volume.read_blocks(0, len(data))
    assert volume.read(0, len(data)) == data


def test_a_failed_sync_of_the_data_is_not_hidden_by_the_recovery_of_the_checksums(tmp_path):
    files, volume = flushed(tmp_path, OLD)
    assert not write(files.group, 0, NEW)
    volume.checksums.flag(0, 1)
    with patch.object(CrcFile, "write_header", failing()), pytest.raises(OSError, match="injected"):
        volume.checksums.save()
    once = Mock(side_effect=[OSError(errno.EIO, "injected")] + 9 * [None])  # Linux reports a lost write only once.
    with intercepted("fdatasync", volume.path, once), pytest.raises(OSError, match="injected"):
        files.derive_checksums()
    with pytest.raises(OSError, match="cannot be flushed"):
        files.group.flush_and_wait(volume)


def test_a_change_log_counts_as_deleted_only_after_a_sync_of_its_directory(tmp_path):
    _, volume = flushed(tmp_path, OLD)
    with patch.object(links, "sync_directory", failing()):
        for _ in range(2):  # A power cut would bring the log back, without the writes that follow.
            with pytest.raises(OSError, match="injected"):
                volume.forget_changes()


def test_a_guest_can_rewrite_the_only_block_of_a_volume_sector_by_sector_if_it_is_bad(tmp_path, monkeypatch):
    files, volume = flushed(tmp_path, OLD)
    BadSectors(monkeypatch).add(volume.path, 0)
    assert not write(files.group, 0, NEW[:SECTOR])
    with pytest.raises(BadBlock):
        volume.read(SECTOR, SECTOR)
    assert not write(files.group, SECTOR, NEW[SECTOR:])
    assert volume.read(0, BLOCK) == NEW


@contextlib.asynccontextmanager
async def secondary_without_checksums(directory, data=OLD + bytes(BLOCK)):
    """Yield two servers with the same data, by default the block `OLD` and an allocated block of zeros."""
    for name in "ab":
        files, volume = flushed(directory / name, data)
        files.group.close()
    volume.checksums.path.unlink()
    async with DiskServer(directory / "a") as primary, DiskServer(directory / "b") as secondary:
        yield primary, secondary


@pytest.mark.parametrize("offset", [0, BLOCK], ids=["data", "zeros"])
@asynchronous
async def test_a_replica_that_had_lost_its_checksums_detects_damage_after_its_resync(tmp_path, offset):
    async with secondary_without_checksums(tmp_path) as (primary, secondary):
        await primary.replicate_to(secondary)
        flip(secondary.path, offset)
        checksum(volume := secondary.files.group.volumes[""])
        assert volume.read_intact(offset, BLOCK) is None


@asynchronous
async def test_a_replica_without_space_for_its_lost_checksums_does_not_finish_its_resync(tmp_path):
    async with secondary_without_checksums(tmp_path) as (primary, secondary):
        await secondary.do(OpenIncoming(1, SIZE, keep_usable=True))
        with patch.object(CrcFile, "store", failing(errno.ENOSPC)):
            await primary.do(Attach(1, secondary.name, str(secondary.address)))
            mirror = primary.disk.replica.mirrors[secondary.name]
            await wait_until_async(lambda: mirror.state in (MirrorState.READY, MirrorState.BROKEN))
        assert (mirror.state, secondary.disk.replica_state().condition) == (MirrorState.BROKEN, Condition.SUSPECT)


@asynchronous
async def test_a_resync_repairs_bad_sectors_that_resemble_an_outage_on_a_replica_without_checksums(
    tmp_path, monkeypatch
):
    async with secondary_without_checksums(tmp_path, data := OLD * 16) as (primary, secondary):
        sectors = BadSectors(monkeypatch)
        for block in range(16):
            sectors.add(secondary.path, block * BLOCK)
        await secondary.do(OpenIncoming(1, SIZE, keep_usable=True))
        await primary.do(Attach(1, secondary.name, str(secondary.address)))
        mirror = primary.disk.replica.mirrors[secondary.name]
        await wait_until_async(lambda: mirror.state in (MirrorState.READY, MirrorState.BROKEN))
        assert mirror.state is MirrorState.READY
        assert secondary.files.group.volumes[""].read(0, len(data)) == data


@asynchronous
async def test_a_secondary_that_leaves_after_the_guest_is_known_to_have_its_last_write(tmp_path):
    async with DiskServer(tmp_path / "a") as primary, DiskServer(tmp_path / "b") as secondary:
        await primary.serve()
        await primary.replicate_to(secondary)
        ours, theirs = (server.files.group.volumes[""].changes for server in (primary, secondary))
        async with primary.client() as guest:
            await guest.write(0, NEW[:SECTOR])
            assert 0 in ours.recent.since(theirs.stored_point)
        await wait_until_async(lambda: 0 not in ours.recent.since(theirs.stored_point))


async def fail_sync_and_die(directory):
    """Leave the write `NEW` unflushed after a failed sync of the only replica, and end its server without a trace."""
    flushed(directory, OLD)[0].group.close()
    async with DiskServer(directory) as server:
        await server.serve()
        server.disk.stop = failing()
        async with server.client() as guest:
            await guest.fill(0, NEW)
            with intercepted("fdatasync", server.path, failing()), pytest.raises(Failed):
                await guest.flush()
        await wait_until_async(lambda: server.pool.files.read_metadata()[DISK].failed)


@pytest.mark.parametrize("outcome", ["written", "lost", "evicted", "read again", "no intent"])
@pytest.mark.parametrize("when", ["before", "during"])
@asynchronous
async def test_a_guest_outlives_a_server_that_died_in_a_sync_only_if_its_write_is_on_the_drive(tmp_path, when, outcome):
    files, volume = flushed(tmp_path, OLD + OLD)
    files.write_metadata(unflushed=(boot_id(), 1))
    assert not write(files.group, BLOCK * (when == "during"), NEW)

    def die(_descriptor):
        assert when == "before" or not write(files.group, 0, NEW)
        raise SystemExit

    with patch.object(os, "fdatasync", die), pytest.raises(SystemExit):
        volume.sync()
    if outcome == "read again":
        evict_lost_page(volume.path)
    elif outcome == "no intent":
        volume.checksums.file.write(INTENT_AT, BLOCK, None)
    drive, cache = contextlib.nullcontext(), contextlib.nullcontext()
    if outcome == "lost":
        drive = patch.object(sync_intents, "read_uncached", lambda _, offset, length: (OLD + NEW)[offset:][:length])
    elif outcome == "evicted":
        cache = patch.object(os, "preadv", Mock(side_effect=BlockingIOError))
    async with DiskServer(tmp_path) as server:
        with drive, cache:
            await server.disk.reopen()
        is_lost = outcome != "written"
        assert (not server.pool.exports, server.disk.state().lost_generation) == (is_lost, is_lost)
        assert server.pool.files.read_metadata()[DISK].unflushed == ("" if is_lost else boot_id(), 1)


@asynchronous
async def test_a_write_that_a_kill_interrupts_during_a_sync_restarts_no_guest(tmp_path):
    files, volume = flushed(tmp_path, OLD)
    files.write_metadata(unflushed=(boot_id(), 1))
    assert not write(files.group, 0, NEW)

    def die(_descriptor):
        with patch.object(CrcFile, "store", side_effect=SystemExit):
            volume.write(0, BLOCK, OLD)

    with patch.object(os, "fdatasync", die), pytest.raises(SystemExit):
        volume.sync()
    async with DiskServer(tmp_path) as server:
        await server.disk.reopen()
        assert server.pool.exports


@asynchronous
async def test_a_secondary_that_died_in_a_failed_sync_takes_over_only_with_a_restart_of_the_guest(tmp_path):
    files, volume = flushed(tmp_path, OLD)
    files.write_metadata(boot_id=boot_id(), copied=True, epoch=1)
    assert not write(files.group, 0, NEW)
    with patch.object(os, "fdatasync", side_effect=SystemExit), pytest.raises(SystemExit):
        volume.sync()
    evict_lost_page(volume.path)
    async with DiskServer(tmp_path) as server:
        await server.do(Adopt(frozenset(), 2))
        state = server.disk.replica_state()
        assert (state.was_secondary, state.intact, state.condition) == (True, False, Condition.SOUND)


def test_an_error_that_a_killed_process_has_not_seen_fails_its_successors_flushes(tmp_path):
    files, volume = flushed(tmp_path, OLD)
    assert not write(files.group, 0, NEW)
    successor = open_files(tmp_path).group.volumes[""]
    with intercepted("fdatasync", volume.path, failing()), pytest.raises(OSError, match="injected"):
        successor.file()
    with pytest.raises(OSError, match="injected"):
        successor.sync()


def evict_lost_page(path):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), OLD, 0)


@asynchronous
async def test_a_recorded_failure_of_a_sync_restarts_the_guest_and_keeps_its_flushed_data(tmp_path):
    await fail_sync_and_die(tmp_path)
    async with DiskServer(tmp_path) as server:
        evict_lost_page(server.path)
        await server.disk.reopen()
        assert (server.pool.exports, server.disk.state().lost_generation) == ({}, 1)
        assert server.files.group.volumes[""].read(0, BLOCK) == OLD
