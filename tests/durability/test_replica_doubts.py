"""A replica remembers every reason to doubt its data until a resync or a new guest has removed that reason."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest
from disk_rig import DISK, SIZE, DiskServer, first_bytes, intercepted, open_files
from msgspec.structs import replace
from nbd_client import Failed
from replica_rig import OPEN, write

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    Condition,
    Detach,
    MirrorState,
    OpenIncoming,
    SaveHistory,
)
from plasmacloud.vmc.storage.builtin.disk.rollback import restore_volume
from plasmacloud.vmc.storage.builtin.drives.mover import _move_volume
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport, StepBasis
from plasmacloud.vmc.storage.builtin.processes.remote_disk import RemoteDisk
from plasmacloud.vmc.storage.shared.disks import steps
from plasmacloud.vmc.storage.shared.disks.volume_changes import MakeVolume
from support.memory_store import asynchronous
from support.wait import wait_until_async

RECORD = Copies(vm="web", uuid="01234567", pool="p", epoch=1, term=1, server="a", history=(("a", 1),))


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch):
    for call in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(call, lambda _: None)


def io_error():
    return Mock(side_effect=OSError(errno.EIO, "injected"))


def server_with(directory, **metadata):
    files = open_files(directory)
    files.create("", SIZE)
    write(files.group, 0, b"a")
    files.group.close()
    files.write_metadata(**{"generation": 1, **metadata})
    return DiskServer(directory)


@asynchronous
async def test_a_clean_stop_does_not_hide_the_power_cut_of_a_primary(tmp_path):
    async with server_with(tmp_path, unflushed=("earlier boot", 1)):
        pass
    async with DiskServer(tmp_path) as server:
        assert server.disk.state().lost_generation == 1


@asynchronous
async def test_a_secondary_that_lost_power_is_intact_only_after_a_resync(tmp_path):
    async with (
        server_with(tmp_path / "b", boot_id="earlier boot", copied=True) as secondary,
        server_with(tmp_path / "a") as primary,
    ):
        await secondary.do(OpenIncoming(1, SIZE, in_sync=True))
        await secondary.disk.stop()
        assert not secondary.disk.replica_state().intact
        await primary.replicate_to(secondary, epoch=2)
        assert secondary.disk.replica_state().intact


@pytest.mark.parametrize("size", [SIZE, 2 * SIZE], ids=["same size", "growing"])
@pytest.mark.parametrize("has_rebooted", [False, True])
@asynchronous
async def test_a_secondary_that_lost_power_stays_in_sync_only_if_the_primary_did_too(tmp_path, has_rebooted, size):
    async with (
        server_with(tmp_path / "b", boot_id="earlier boot", copied=True) as secondary,
        server_with(tmp_path / "a", unflushed=("earlier boot" if has_rebooted else boot_id(), 1)) as primary,
    ):
        primary.files.group.volumes[""].grow(size)
        await secondary.do(OpenIncoming(1, SIZE, in_sync=True))
        await primary.do(Attach(replica="b", address=str(secondary.address), epoch=1, in_sync=True))

        async def outcome():
            return {primary.disk.mirrors()["b"].state} & {MirrorState.READY, MirrorState.BROKEN}

        assert await wait_until_async(outcome) == {MirrorState.READY if has_rebooted else MirrorState.BROKEN}


@asynchronous
async def test_a_crashed_primary_changes_its_drive_only_after_its_secondary_is_linked(tmp_path):
    async with server_with(tmp_path / "pool", shared=True) as server:
        (volume := server.files.group.volumes[""]).file()
        volume.checksums.flag(0, 1)
        with pytest.raises(OSError, match="not been compared"):
            await anext(_move_volume(server.disk, "", tmp_path / "drive", None))


@asynchronous
async def test_a_takeover_records_its_epoch_and_the_generation_that_has_lost_writes(tmp_path):
    async with server_with(tmp_path, copied=True) as server:
        await server.do(Adopt(frozenset(), 5, lost_generation=3))
    async with DiskServer(tmp_path) as server:
        assert (server.disk.replica_state().epoch, server.disk.state().lost_generation) == (5, 3)


@pytest.mark.parametrize(
    ("before", "keep_usable", "partial", "suspect"),
    [
        ({}, True, False, False),
        ({}, False, True, False),
        ({"partial": True}, True, True, False),
        ({"failed": True}, True, False, True),
        ({"suspect": True}, True, False, True),
    ],
    ids=str,
)
@asynchronous
async def test_an_interrupted_resync_leaves_a_replica_no_more_trusted_than_before(
    tmp_path, before, keep_usable, partial, suspect
):
    async with server_with(tmp_path, **before) as server:
        await server.do(OpenIncoming(4, SIZE, keep_usable=keep_usable))
        state = server.pool.files.read_metadata()[DISK]
        assert (state.partial, state.suspect) == (partial, suspect)
        assert (state.epoch, state.copied, state.shared) == (4, True, True)


@pytest.mark.parametrize(
    "step", [OpenIncoming(2, SIZE, in_sync=True), Adopt(frozenset(), 2)], ids=["follow", "take over"]
)
@pytest.mark.parametrize("fault", ["failed", "file deleted"])
@asynchronous
async def test_a_secondary_that_has_lost_data_enters_no_epoch_as_a_current_replica(tmp_path, step, fault):
    async with server_with(tmp_path, epoch=1, copied=True, failed=fault == "failed") as server:
        if fault == "file deleted":
            server.path.unlink()
        await server.do(step)
        assert (server.disk.replica_state().epoch, server.pool.exports) == (1, {})


@pytest.mark.parametrize("event", ["new generation", "older files"])
@asynchronous
async def test_a_restart_reopens_no_export_after_a_fence_or_for_distrusted_files(tmp_path, event):
    async with server_with(tmp_path) as server:
        await (server.do(steps.Note(2)) if event == "new generation" else server.disk.distrust(7))
    async with DiskServer(tmp_path) as server:
        await server.disk.reopen()
        state = server.disk.replica_state()
        assert not server.pool.exports
        assert state.condition is (Condition.SUSPECT if event == "older files" else Condition.SOUND)


@pytest.mark.parametrize("doubt", ["copied", "suspect"])
@asynchronous
async def test_no_copy_is_taken_from_a_replica_that_is_not_a_trusted_primary(tmp_path, doubt):
    async with server_with(tmp_path, **{doubt: True}) as server:
        server.pool.term_of = AsyncMock(return_value=1)
        with pytest.raises(PlasmaError, match="not served by this server"):
            (await server.disk.capture()).record()


@asynchronous
async def test_a_restarted_worker_does_not_continue_the_term_of_its_predecessor(tmp_path):
    async with server_with(tmp_path) as server:
        for incarnation, term in (("predecessor", None), (server.disk.incarnation, 1)):
            await server.disk.committed(incarnation, None, RECORD)
            assert server.disk.replica_state().term == term


@asynchronous
async def test_a_worker_neither_confirms_nor_executes_a_decision_about_an_earlier_state(tmp_path):
    async with server_with(tmp_path) as server:
        worker = Mock(call=lambda _method, _disk, function, arguments: function(server.disk, *arguments))
        worker.closed.is_set.return_value = False
        remote = RemoteDisk(DISK, RECORD.vm, RECORD.uuid)
        remote.update(worker, DiskReport(files=server.disk.file_status(), basis=StepBasis.of(server.disk)))
        assert await remote.confirm()
        await remote.do(steps.Note(2), 2)
        await remote.do(steps.Remove(), 2)
        assert (await remote.confirm(), server.path.exists()) == (False, True)
        worker.closed.is_set.return_value = True
        assert not await remote.confirm()


@asynchronous
async def test_a_write_that_only_the_secondary_has_is_reported_as_failed_and_undone_by_the_next_resync(tmp_path):
    async with server_with(tmp_path / "a") as primary, DiskServer(tmp_path / "b") as secondary:
        await primary.serve()
        await primary.replicate_to(secondary)
        await secondary.wait_for_checkpoint_of(primary)
        async with primary.client() as guest:
            with intercepted("pwrite", primary.path, io_error()), pytest.raises(Failed):
                await guest.write(0, b"x", fua=True)
            primary.files.group.checkpoint()
            await guest.flush()
        assert primary.disk.replica_state().ailing
        await primary.do(Detach("b"))
        await secondary.do(CloseIncoming(frozenset({1})))
        await primary.replicate_to(secondary, epoch=2)
        assert first_bytes(secondary.path) == "a..."


@asynchronous
async def test_a_secondary_is_not_ready_while_it_lacks_a_new_volume(tmp_path):
    async with server_with(tmp_path / "a") as primary, DiskServer(tmp_path / "b") as secondary:
        await primary.replicate_to(secondary)
        primary.files.create("data", SIZE)
        assert primary.disk.mirrors()["b"].state is MirrorState.COPYING


@asynchronous
async def test_a_new_volume_does_not_destroy_an_unrecorded_one_of_the_same_name(tmp_path):
    async with server_with(tmp_path) as server:
        server.files.create("data", SIZE).write(0, 1, b"x")
        await server.do(MakeVolume("data", "", SIZE))
        await wait_until_async(lambda: server.disk.replica_state().made)
        assert list(map(first_bytes, tmp_path.rglob("*.aside-*"))) == ["x..."]
        assert first_bytes(server.disk.volumes()["data"]) == "...."


@pytest.mark.parametrize("restoring", ["", "1:snapshot"])
@asynchronous
async def test_a_record_that_cannot_be_saved_stops_a_rollback_and_otherwise_leaves_no_outdated_one(tmp_path, restoring):
    async with server_with(tmp_path) as server:
        await server.do(SaveHistory(RECORD))
        server.pool.files.write_beside = io_error()
        await server.do(SaveHistory(changed := replace(RECORD, size_bytes=SIZE, restoring=restoring)))
        assert server.disk.replica_state().record == (RECORD if restoring else changed)
    assert open_files(tmp_path).record == (RECORD if restoring else None)


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_a_rollback_fails_if_its_last_write_or_its_sync_fails(tmp_path, call):
    files = open_files(tmp_path)
    volume = files.create("", 4096)
    (tmp_path / "saved").write_bytes(b"x" * 4096)
    with intercepted(call, volume.path, io_error()), pytest.raises(OSError):
        restore_volume(files.group, OPEN, volume, tmp_path / "saved", 0, max, StoredFiles(tmp_path))


def test_a_sealed_resync_whose_stage_is_missing_does_not_zero_the_volume(tmp_path):
    files = open_files(tmp_path)
    volume = files.create("", SIZE)
    write(files.group, 0, b"a")
    files.staged.begin()
    write(files.group, 0, b"b")
    with intercepted("pwrite", volume.path, io_error()), pytest.raises(OSError):
        files.staged.apply(OPEN)
    volume.path.with_suffix(".stage").unlink()
    with pytest.raises(FileNotFoundError):
        open_files(tmp_path).staged.recover()
    assert first_bytes(volume.path) == "a..."


@asynchronous
async def test_a_secondary_that_was_dropped_before_it_had_a_mirror_is_forgotten(tmp_path):
    """A roll call would otherwise wait for it."""
    paired = replace(RECORD, replica="b", in_sync=True)
    async with server_with(tmp_path) as server:
        await server.disk.committed(server.disk.incarnation, None, paired)
        assert server.disk.replica_state().fresh == {"b": 1}
        await server.disk.committed(server.disk.incarnation, paired, replace(RECORD, epoch=2))
        assert not server.disk.replica_state().fresh
