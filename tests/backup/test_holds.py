"""Holds against prunes, and the recovery of a full destination."""

import asyncio
import contextlib
import errno
import os
import time

import pytest
from msgspec.structs import replace

from plasmacloud.backup import holds
from plasmacloud.backup.chunks import blobs
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.holds import Hold, hold_backup, holding, read_holds, release_backup
from plasmacloud.backup.inventory import Incarnation
from plasmacloud.backup.pruning import prune_source
from plasmacloud.backup.records import BY_COMMAND
from plasmacloud.backup.schedule import Schedule
from plasmacloud.backup.services.live_restore import hold_for_disk
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.client import put
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.records import COPIES, VMS, VmSpec, encode_record
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service.vms.errors import VmRuns
from support.memory_store import MemoryClient, asynchronous
from support.races import each_race
from support.virtual_time import in_virtual_time


class Noise:
    """A source whose data is new in every backup. It stands in for the store too."""

    def __init__(self, below="", size_bytes=100, identity=""):
        self._identity = identity
        self.kind, self.below, self._size_bytes = "vm" if below else "store", below, size_bytes

    async def save_chunks(self, client, writer):
        file = StoredFile(self._size_bytes, await writer.add(0, os.urandom(self._size_bytes)))
        return await writer.finish(Manifest(source=self.below, identity=self._identity), {"": file})

    async def try_use(self, client, reader):
        pass


class Vm:
    def __init__(self, folder):
        self.client, self.place = MemoryClient(), FolderDestination(folder)

    async def back_up(self, keep=9):
        return await take_backup(self.client, self.place, Noise("vms/a"), machine="n1", key=None, trial=True, keep=keep)

    async def prune(self):
        return await prune_source(self.client, self.place, {BY_COMMAND: 1})


@pytest.fixture
def vm(tmp_path):
    return Vm(tmp_path)


@asynchronous
async def test_held_backup_survives_backups_and_prunes_until_it_is_released(vm):
    old = await vm.back_up()
    await hold_backup(vm.client, vm.place, old, "audit", 0)
    await vm.back_up(keep=1)
    newest = await vm.back_up(keep=1)
    async with holding(vm.client, vm.place, old, "fetch"):
        pass
    assert await vm.prune() == 0
    assert await vm.place.backups() == [newest, old]
    await release_backup(vm.client, old)
    assert await vm.prune() == 1


@asynchronous
async def test_hold_ends_with_its_time_or_with_its_live_restore(vm):
    first, second, _ = [await vm.back_up() for _ in range(3)]
    await vm.client.txn(Hold(holder="x", until_ns=time.time_ns() - 1).stored_for(first))
    await vm.client.txn(Hold(holder="x", restored_vm="a", restored_disk="a-u").stored_for(second))
    await vm.client.put(VMS + "a", encode_record(VmSpec(name="a", uuid="u", image="", rollback="1:backup:b:a:::nas")))
    await release_backup(vm.client, second, force=True)
    assert await vm.prune() == 1
    copies = Copies(vm="a", uuid="u", pool="default", epoch=1, server="s1")
    await vm.client.put(COPIES + "a-u", encode_record(replace(copies, volumes={ARRIVALS: 1})))
    await vm.client.put(VMS + "a", encode_record(VmSpec(name="a", uuid="u", image="")))
    assert await vm.prune() == 0
    await vm.client.put(COPIES + "a-u", encode_record(replace(copies, volumes={ARRIVALS: 1}, deleted=True)))
    assert not await read_holds(vm.client)
    await vm.client.put(COPIES + "a-u", encode_record(copies))
    assert await vm.prune() == 1
    assert not (await vm.client.get(holds._HOLDS, prefix=True)).kvs


@pytest.mark.parametrize(
    ("error", "stays"), [(StorageError("cut off"), True), (ConfigError("refused"), False), (VmRuns("refused"), False)]
)
@asynchronous
async def test_interrupted_restore_keeps_its_hold_until_it_is_repeated(vm, error, stays):
    backup = await vm.back_up()
    with pytest.raises(type(error)):
        async with holding(vm.client, vm.place, backup, "restore of a", resumable=True):
            raise error
    assert bool(await read_holds(vm.client)) == stays
    async with holding(vm.client, vm.place, backup, "restore of a", resumable=True):
        pass
    assert not await read_holds(vm.client)


@asynchronous
async def test_operators_hold_ends_at_the_requested_time(vm, monkeypatch):
    await hold_backup(vm.client, vm.place, await vm.back_up(), "audit", 3600)
    assert await read_holds(vm.client)
    later_ns = time.time_ns() + 3601 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: later_ns)
    assert not await read_holds(vm.client)


@asynchronous
async def test_reader_that_cannot_resume_ends_its_own_hold_and_no_other(vm):
    backup = await vm.back_up()
    async with holding(vm.client, vm.place, backup, "fetch"):
        async with holding(vm.client, vm.place, backup, "fetch"):
            pass
        with pytest.raises(StorageError):
            async with holding(vm.client, vm.place, backup, "fetch"):
                raise StorageError("cut off")
        assert len((await read_holds(vm.client))[holds.hold_id(backup)]) == 1


@asynchronous
async def test_restore_from_a_vanished_destination_ends_no_other_hold_and_only_force_ends_a_readers(vm, tmp_path):
    backup = await vm.back_up()
    await hold_backup(vm.client, vm.place, backup, "audit", 0)
    with pytest.raises(StorageError):
        async with holding(vm.client, vm.place, backup, "restore of a", resumable=True):
            raise StorageError("cut off")
    with pytest.raises(StorageError):
        async with holding(vm.client, FolderDestination(tmp_path / "unmounted"), backup, "fetch"):
            pass
    assert len((await read_holds(vm.client))[holds.hold_id(backup)]) == 2
    await release_backup(vm.client, backup)
    assert await read_holds(vm.client)
    await release_backup(vm.client, backup, force=True)
    assert not await read_holds(vm.client)


@asynchronous
async def test_hold_that_comes_too_late_for_a_prune_is_refused(vm):
    old = await vm.back_up()
    async with holds.unheld(vm.client, [old]) as expired:
        late = asyncio.create_task(hold_backup(vm.client, vm.place, old, "", 0))
        assert not (await asyncio.wait([late], timeout=0.1))[0]
        await vm.place.remove(*expired)
    with pytest.raises(StorageError, match="has just been pruned"):
        await late
    assert not await read_holds(vm.client)


async def hold_as_operator(vm, backup):
    await hold_backup(vm.client, vm.place, backup, "audit", 0)


async def hold_as_reader(vm, backup):
    with contextlib.suppress(InterruptedError):
        async with holding(vm.client, vm.place, backup, "restore of a", resumable=True):
            raise InterruptedError  # The hold stays.


async def hold_for_live_restore(vm, backup):
    """The reader's hold ends once that of the live restore has been committed with the VM."""
    spec = VmSpec(name="a", uuid="u", image="", rollback="1:backup:b:a:::nas")
    async with holding(vm.client, vm.place, backup, "restore of a"):
        await vm.client.txn(hold_for_disk(backup, spec.disk, "a").then(put(VMS + "a", encode_record(spec))))


@pytest.mark.parametrize("hold", [hold_as_operator, hold_as_reader, hold_for_live_restore])
@pytest.mark.parametrize("interrupted", ["prune", "hold"])
@in_virtual_time
async def test_hold_and_prune_never_both_succeed_whichever_request_the_other_precedes(tmp_path, hold, interrupted):
    async def is_granted(vm, backup):
        try:
            await hold(vm, backup)
        except StorageError:
            return False
        return True

    async def run(race):
        async def rival():
            """Let the other side run until it ends, or waits for this one."""
            tasks[other] = asyncio.create_task(work[other]())
            await asyncio.wait([tasks[other]], timeout=5)

        vm = Vm(tmp_path / str(race.step))
        old, _ = await vm.back_up(), await vm.back_up()
        work, tasks = {"prune": vm.prune, "hold": lambda: is_granted(vm, old)}, {}
        (other,) = work.keys() - {interrupted}
        with race.against(vm.client, rival):
            results = {interrupted: await work[interrupted]()}
        results[other] = await (tasks.get(other) or work[other]())
        exists = old in await vm.place.backups()
        assert exists == (not results["prune"])
        assert exists == results["hold"] == bool(await read_holds(vm.client))
        return exists

    assert {await run(race) for race in each_race()} == {True, False}


@asynchronous
async def test_lower_keep_frees_a_full_destination_within_one_run(tmp_path, monkeypatch):
    async def subjects(_client):
        return [Noise("vms/small"), Noise("vms/large", 100_000)]

    async def run(keep):
        place = FolderDestination(tmp_path)
        schedule = Schedule(place=lambda: place, subjects=subjects, machine="n1", key=None, keep={"last": keep})
        return await schedule.take_due(client, lambda *_: None)

    async def write(self, name, data, write=blobs.FolderBlobs.write):
        if sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()) + len(data) > 250_000:
            raise StorageError(os.strerror(errno.ENOSPC))
        await write(self, name, data)

    client = MemoryClient()
    monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", Noise)
    assert [await run(9) for _ in range(3)] == [[]] * 3
    monkeypatch.setattr(blobs.FolderBlobs, "write", write)
    assert len(await run(9)) == 3
    assert len(await FolderDestination(tmp_path / "vms/large").backups()) == 3
    assert await run(1) == []


@asynchronous
async def test_first_backup_under_a_reused_name_prunes_nothing_of_the_earlier_vm_or_store(tmp_path, monkeypatch):
    async def run(identity, keep):
        async def subjects(_client):
            return [Noise("vms/a", identity=identity)]

        async def incarnations(*_):
            return {"vms/a": Incarnation(identity, 0)}

        monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", lambda: Noise(identity=identity))
        monkeypatch.setattr("plasmacloud.backup.schedule.read_incarnations", incarnations)
        schedule = Schedule(place=lambda: place, subjects=subjects, machine="n1", key=None, keep={"last": keep})
        assert await schedule.take_due(client, lambda *_: None) == []

    client, place = MemoryClient(), FolderDestination(tmp_path)
    for identity, keep in [("old", 9), ("old", 9), ("new", 1)]:
        await run(identity, keep)
    for source in ("", "vms/a"):
        assert [each.identity for each in await place.below(source).backups()] == ["new", "old", "old"]
