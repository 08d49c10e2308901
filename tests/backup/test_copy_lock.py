"""Only one command changes a copy at a time, and a hung copy ends the command."""

import asyncio
import errno
import fcntl
import threading
from types import SimpleNamespace

import pytest
from memory_s3 import MemoryS3
from simulated_disk import Disk

from plasmacloud.backup import mounts, share_calls
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.folder import Busy
from plasmacloud.backup.management import copy_lock, copying
from plasmacloud.backup.management.copy_lock import RenewedLock, with_locked_copy
from plasmacloud.backup.management.copy_retention import CopyRetention
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_second_machine_is_refused_until_the_first_has_finished_or_died(monkeypatch):
    async with MemoryS3(monkeypatch).top.blobs() as blobs:
        locks = [RenewedLock(blobs, "vault") for _ in range(3)]
        results = await asyncio.gather(locks[0].acquire(), locks[1].acquire(), return_exceptions=True)
        assert [type(each) for each in results].count(Busy) >= 1
        holder = asyncio.create_task(locks[results.index(None)].keep())
        with pytest.raises(Busy, match="is using vault"):
            await locks[2].acquire()
        holder.cancel()  # Its machine has lost power.
        await locks[2].acquire()
        await locks[0].release()
        assert await blobs.read("copy.lock")
        await locks[2].release()
        assert await blobs.read("copy.lock") == b""


@in_virtual_time
async def test_a_command_that_has_lost_the_lock_stops(monkeypatch):
    async def work(_draft):
        async with top.blobs() as blobs:
            await blobs.write("copy.lock", b"vault2 0 0")
        await asyncio.sleep(60)
        pytest.fail("it kept writing")

    top = MemoryS3(monkeypatch).top
    with pytest.raises(Busy, match="vault2"):
        await with_locked_copy(top, work)


@pytest.fixture
def share(tmp_path, monkeypatch):
    """Return a folder that looks like a mounted share, and skip the lock's pauses."""
    (table := tmp_path / "mounts").write_text(f"/dev/a / ext4 rw 0 0\nnas:/v {tmp_path / 'vault'} nfs4 rw 0 0\n")
    monkeypatch.setattr(mounts, "_MOUNTED", table)
    hurried = vars(asyncio) | {"sleep": lambda _: asyncio.sleep(0.01)}
    monkeypatch.setattr(copy_lock, "asyncio", SimpleNamespace(**hurried))
    return FolderDestination(tmp_path / "vault")


@pytest.mark.parametrize("code", [0, errno.ENOLCK])
def test_a_share_without_working_locks_gets_its_copy_and_refuses_a_second_machine(tmp_path, monkeypatch, share, code):
    def flock(*_):
        if code:
            raise OSError(code, "no locks")

    async def contend(_draft):
        async with share.blobs() as blobs:
            with pytest.raises(Busy, match="is using"):
                await RenewedLock(blobs, "vault").acquire()

    (disk := Disk(tmp_path / "nas/vms/a", 1 << 16)).back_up(1)
    monkeypatch.setattr(fcntl, "flock", flock)
    result = asyncio.run(copying.copy_backups(FolderDestination(tmp_path / "nas"), share, CopyRetention()))
    assert (result.copied, result.problems) == (1, [])
    disk.place = share.below("vms/a")
    assert disk.restored(asyncio.run(disk.place.backups())[0]) == disk.data
    asyncio.run(with_locked_copy(share, contend))


def test_a_full_share_can_be_pruned_until_another_machine_claims_it(tmp_path, monkeypatch, share):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    async def prune(_draft):
        (tmp_path / "vault/copy.lock").write_bytes(b"vault2 0 0")
        await asyncio.sleep(60)

    monkeypatch.setattr("plasmacloud.backup.chunks.blobs._write_file", refuse)
    with pytest.raises(Busy, match="vault2"):
        asyncio.run(with_locked_copy(share, prune))


@pytest.mark.parametrize("call", ["check_mounted", "private"])
def test_a_hung_copy_ends_the_command_at_its_first_source(tmp_path, monkeypatch, call):
    def hang(*_):
        calls.append(threading.current_thread().daemon)
        hanging.set()
        returned.wait(60)
        raise OSError

    async def wait_until_hanging(futures, timeout):
        while not (hanging.is_set() or (await wait(futures, timeout=0.01))[0]):
            pass
        return await wait(futures, timeout=0)

    calls, hanging, returned, wait = [], threading.Event(), threading.Event(), asyncio.wait
    for name in "ab":
        Disk(tmp_path / "nas/vms" / name, 1 << 16).back_up(1)
    monkeypatch.setattr(copying, call, hang)
    monkeypatch.setattr(share_calls, "asyncio", SimpleNamespace(**vars(asyncio) | {"wait": wait_until_hanging}))
    with pytest.raises(share_calls.ShareHung):
        asyncio.run(
            copying.copy_backups(*(FolderDestination(tmp_path / it) for it in ("nas", "vault")), CopyRetention())
        )
    returned.set()
    assert calls == [True]
