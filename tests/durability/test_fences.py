"""A fence completes only when the old writer can change nothing more, and no reply outruns a replica."""

import asyncio
import contextlib
import errno
import os
import threading
from unittest.mock import AsyncMock, Mock, patch

import pytest
from disk_rig import DISK, SIZE, DiskServer, first_bytes, intercepted, stalled
from nbd_client import Failed, Gone
from replica_rig import write

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    Condition,
    Detach,
    MirrorState,
    OpenIncoming,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.disk import volume_tasks
from plasmacloud.vmc.storage.builtin.engine.link import dial
from plasmacloud.vmc.storage.builtin.replication.resync import VolumeResync
from plasmacloud.vmc.storage.shared.disks import steps
from plasmacloud.vmc.storage.shared.disks.volume_changes import Restore
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S, wait_until_async

FIRST = frozenset({1})
_OBSERVE_S = 0.1
"""How long something that must wait gets to finish wrongly. On a slow machine the tests miss a bug, but do not fail."""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a test with a primary, its in-sync secondary and a connected guest."""

    async def main(test):
        async with DiskServer(tmp_path / "primary") as primary, DiskServer(tmp_path / "secondary") as secondary:
            await primary.serve()
            await primary.replicate_to(secondary)
            await secondary.wait_for_checkpoint_of(primary)
            async with primary.client() as guest:
                await test(guest, primary=primary, secondary=secondary)

    return lambda test: asyncio.run(main(test))


async def is_waiting(task):
    await asyncio.wait([task], timeout=_OBSERVE_S)
    return not task.done()


def failing(call, server):
    return intercepted(call, server.path, Mock(side_effect=OSError(errno.EIO, "injected")))


@pytest.mark.parametrize(
    ("role", "step"),
    [
        ("primary", steps.Close(FIRST)),
        ("primary", StepDown(FIRST)),
        ("secondary", CloseIncoming(FIRST)),
        ("secondary", Adopt(FIRST, 2)),
    ],
    ids=["close", "step down", "close incoming", "take over"],
)
def test_a_fence_waits_for_a_write_in_flight_which_is_never_acknowledged(run, role, step):
    async def test(guest, **servers):
        server = servers[role]
        with stalled("pwrite", server.path) as begun:
            writing = asyncio.create_task(guest.write(0, b"a"))
            await wait_until_async(begun.is_set)
            fence = asyncio.create_task(server.do(step))
            assert await is_waiting(fence)
            assert server.disk.state().open | server.disk.replica_state().incoming == FIRST
        await fence
        assert first_bytes(server.path) == "a..."
        assert not server.disk.exports()
        assert not server.pool.exports
        assert role == "primary" or await is_waiting(writing)
        await servers["primary"].do(StepDown(servers["primary"].disk.state().open))
        with pytest.raises(Gone):
            await writing

    run(test)


@pytest.mark.interpreted
def test_a_write_that_waits_for_the_lock_during_a_fence_reaches_no_replica(run, monkeypatch):
    async def test(guest, primary, secondary):
        group, (export,) = primary.files.group, primary.disk.exports()
        monkeypatch.setattr(group, "write_batch", Mock(wraps=group.write_batch))
        with group.lock:
            writing = asyncio.create_task(guest.write(0, b"a"))
            await wait_until_async(lambda: group.write_batch.called)
            fence = asyncio.create_task(primary.do(steps.Close(FIRST)))
            with pytest.raises(Gone):
                await writing
        await fence
        await wait_until_async(lambda: not export.connections)
        assert first_bytes(primary.path) == first_bytes(secondary.path) == "...."

    run(test)


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize("request_kind", ["write", "fua", "flush"])
def test_a_reply_waits_for_the_drive_of_each_replica(run, role, request_kind):
    async def test(guest, **servers):
        await guest.write(0, b"a")
        with stalled("pwrite" if request_kind == "write" else "fdatasync", servers[role].path):
            sent = guest.flush() if request_kind == "flush" else guest.write(0, b"b", fua=request_kind == "fua")
            reply = asyncio.create_task(sent)
            assert await is_waiting(reply)
        await reply

    run(test)


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_a_write_that_fails_on_the_secondary_is_held_until_that_replica_is_detached(run, call):
    async def test(guest, primary, secondary):
        with failing(call, secondary):
            reply = asyncio.create_task(guest.write(0, b"a", fua=True))
            await wait_until_async(
                lambda: reply.done() or primary.disk.mirrors()["secondary"].state is MirrorState.BROKEN
            )
        assert await is_waiting(reply)
        await primary.do(Detach("secondary"))
        await reply

    run(test)


def test_a_failed_sync_fails_all_later_flushes_and_is_recorded(run):
    async def test(guest, primary, secondary):
        await guest.write(0, b"a")
        with failing("fdatasync", primary), pytest.raises(Failed):
            await guest.flush()
        with pytest.raises(Failed):
            await guest.flush()
        assert primary.disk.state().lost_generation == 1
        await wait_until_async(lambda: primary.files.metadata.failed)
        assert primary.pool.files.read_metadata()[DISK].unflushed == ("", 1)

    run(test)


def test_a_failed_sync_that_cannot_be_recorded_is_remembered_until_the_replica_is_resynced(run):
    async def test(guest, primary, secondary):
        await guest.write(0, b"a")
        with patch.object(primary.pool.files, "write_metadata", side_effect=OSError(errno.EIO, "injected")) as record:
            with failing("fdatasync", primary), pytest.raises(Failed):
                await guest.flush()
            await wait_until_async(lambda: record.called)
        await primary.disk.replica.use_again()  # as in a step that was chosen just before the sync failed
        assert primary.disk.state().lost_generation == 1
        await primary.do(StepDown(FIRST))
        await primary.do(OpenIncoming(2, SIZE, in_sync=False))
        await primary.do(Adopt(frozenset({2}), 3))
        await primary.do(steps.Open(1))
        assert primary.disk.state().lost_generation == 0, "the guest may have continued on a secondary"

    run(test)


def test_a_secondary_whose_last_sync_fails_does_not_take_over(run):
    async def test(guest, primary, secondary):
        await guest.write(0, b"a")
        with failing("fdatasync", secondary):
            await secondary.do(Adopt(FIRST, 2))
        state = secondary.disk.replica_state()
        assert (state.condition, state.was_secondary, state.epoch) == (Condition.FAILED, True, 1)

    run(test)


@pytest.mark.parametrize("terms", [[None, None], [1, None], [1, 2]])
def test_a_primary_that_was_replaced_before_or_during_a_capture_refuses_it(run, terms):
    async def test(guest, primary, secondary):
        primary.pool.term_of = AsyncMock(side_effect=[1, 1, *terms])
        (await primary.disk.capture()).close()
        with pytest.raises(PlasmaError, match="not served by this server"):
            await primary.disk.capture()

    run(test)


@pytest.mark.parametrize(
    "doubt", [{}, {"shared": True}, {"unopened": True}, {"unflushed": ("another boot", 1)}], ids=str
)
def test_a_restarted_server_reopens_an_export_only_if_nothing_can_have_superseded_it(tmp_path, doubt):
    async def main():
        async with DiskServer(tmp_path) as server:
            await server.serve()
            await server.files.update_metadata(**doubt)
        async with DiskServer(tmp_path) as restarted:
            await restarted.disk.reopen()
            assert bool(restarted.pool.exports) == (not doubt)

    asyncio.run(main())


def test_a_write_waits_for_a_reconnected_secondary_from_the_start_of_its_comparison(run, monkeypatch):
    async def test(guest, primary, secondary):
        await primary.do(Detach("secondary"))
        await secondary.do(CloseIncoming(FIRST), OpenIncoming(2, SIZE, in_sync=True))
        monkeypatch.setattr(VolumeResync, "run", Mock(side_effect=ConnectionResetError))
        await primary.do(Attach(2, "secondary", str(secondary.address), in_sync=True))
        await wait_until_async(lambda: VolumeResync.run.called)
        await wait_until_async(lambda: primary.disk.mirrors()["secondary"].state is MirrorState.BROKEN)
        reply = asyncio.create_task(guest.write(0, b"a"))
        assert await is_waiting(reply)
        await primary.do(Detach("secondary"))
        await reply

    run(test)


def test_a_joining_secondary_is_ready_only_after_it_has_synced_the_writes_at_the_end_of_its_resync(tmp_path):
    async def main():
        async with DiskServer(tmp_path / "a") as primary, DiskServer(tmp_path / "b") as secondary:
            await primary.serve()
            with contextlib.ExitStack() as stack:

                def after_last_sync():
                    write(primary.files.group, 0, b"a")
                    stalls.append(stack.enter_context(stalled("fdatasync", secondary.path)))

                stalls, secondary.files.discard_unavailable = [], after_last_sync
                joining = asyncio.create_task(primary.replicate_to(secondary))
                await wait_until_async(lambda: stalls and stalls[0].is_set())
                assert await is_waiting(joining)
            await joining

    asyncio.run(main())


def test_a_fua_write_is_synced_although_an_ordinary_write_arrives_with_it(run):
    async def test(guest, primary, secondary):
        requests = (
            wire.REQUEST.pack(wire.REQUEST_MAGIC, flags, wire.WRITE, flags, 0, 1) + b"a" for flags in (wire.FUA, 0)
        )
        with (
            contextlib.closing(dial(primary.address, *primary.pool.exports, None)) as channel,
            failing("fdatasync", primary),
        ):
            channel.send(*requests)
            replies = await asyncio.to_thread(channel.read, 2 * wire.REPLY.size)
        assert (wire.REPLY_MAGIC, errno.EIO, wire.FUA) in wire.REPLY.iter_unpack(replies)

    run(test)


@pytest.mark.interpreted
def test_a_step_down_cuts_the_guest_off_before_it_releases_the_writes_that_the_secondary_lacks(run):
    async def test(guest, primary, secondary):
        (export,), was_closed = primary.disk.exports(), []
        unlink = primary.files.group.unlink
        primary.files.group.unlink = lambda *link: (was_closed.append(export.closed), unlink(*link))
        await primary.do(StepDown(FIRST))
        assert was_closed == [True]

    run(test)


def test_a_rollback_writes_nothing_after_its_primary_has_stepped_down(run, tmp_path):
    async def test(guest, primary, secondary):
        (saved := tmp_path / "saved").write_bytes(b"x" * SIZE)
        primary.pool.snapshot_source = AsyncMock(return_value=({"": saved}, "", {}))
        writers, stepped_down = [], threading.Event()
        with patch.object(
            volume_tasks,
            "restore_volume",
            lambda _, writer, *_rest: (writers.append(writer), stepped_down.wait(DEADLINE_S)),
        ):
            await primary.do(Restore("1:snapshot"))
            await wait_until_async(lambda: writers)
            await primary.do(StepDown(FIRST))
            stepped_down.set()
        assert (writers[0].closed, primary.disk.replica_state().restored) == (True, "")

    run(test)


def test_metadata_that_a_killed_server_did_not_sync_is_synced_before_it_is_used(run):
    async def test(guest, primary, secondary):
        files, synced = primary.pool.files, []
        with patch("os.fdatasync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino)):
            files.read_metadata()
            files.recover_disk(DISK, "web", "01234567")
        assert synced.count(primary.path.with_suffix(".json").stat().st_ino) == 2

    run(test)
