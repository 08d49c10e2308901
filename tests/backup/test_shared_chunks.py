"""Related VMs store equal data once, and no pruning, deletion or interruption takes it from a backup that uses it."""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from memory_s3 import MemoryS3
from msgspec.structs import replace
from simulated_disk import BLOCK, KEY, Disk

from plasmacloud.backup.chunks import loans, references, summaries
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.names import by_lender
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.integrity import check_source, due_for_scrub, scrub_backup
from plasmacloud.backup.pruning import prune_source, remove_backups
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import BY_COMMAND
from plasmacloud.backup.services import vms
from plasmacloud.backup.templates import Family, Relative, family_of
from plasmacloud.base.errors import StorageError
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from plasmacloud.vmc.model.snapshots import new_snapshot_id, snapshot_image
from support.memory_store import MemoryClient, asynchronous

SIZE, DAY_NS = 16 * BLOCK, 86400 * 10**9


class Vm(Disk):
    """A VM from the one image, in which it has changed a block."""

    may_share = True

    def __init__(self, client, top, name, *relatives, size_bytes=SIZE):
        super().__init__(Path(), size_bytes)
        self.client, self.below, self.place, self.relatives = client, f"vms/{name}", top.below(f"vms/{name}"), relatives
        self.random.seed(name)
        self.write(1 / 16)

    async def family(self, client):
        return Family("image" * self.may_share, [Relative(name, "") for name in self.relatives])

    async def take(self, keep=1, key=KEY):
        return await take_backup(self.client, self.place, self, machine="n1", key=key, trial=True, keep=keep)

    async def delete(self):
        async with self.place.taking(self.client, "vm", 0):
            await remove_backups(self.place, await self.place.backups(), self.client)

    async def is_restorable(self, key=KEY):
        async with open_chunks(self.place, (await self.place.backups())[0], key, self.below) as reader:
            return b"".join([piece async for piece in reader.read("")]) == self.data


def chunk_files(folder):
    return sorted(folder.glob("vms/*/chunks/*/*"))


def stored_bytes(folder):
    return sum(each.stat().st_size for each in chunk_files(folder))


@asynchronous
async def test_ten_vms_that_are_backed_up_at_once_store_their_image_once(tmp_path):
    client, names = MemoryClient(), [f"v{number}@shop" for number in range(10)]
    client.store.are_watches_stalled = False
    family = [Vm(client, FolderDestination(tmp_path), name, *(it for it in names if it != name)) for name in names]
    backups = await asyncio.gather(*(each.take() for each in family))
    assert all(each.proven for each in backups)
    assert Counter(each.layout for each in backups) == {"chunks-3": 1, "chunks-4": 9}
    assert stored_bytes(tmp_path) < SIZE + 19 * BLOCK, "each stores its own block, and the one that its lender changed"
    assert all([await each.is_restorable() for each in family])


@asynchronous
async def test_vms_from_one_image_all_borrow_from_the_one_that_stores_it(tmp_path):
    client, top, names = MemoryClient(), FolderDestination(tmp_path), "abcdef"
    for index, name in enumerate(names):
        await Vm(client, top, name, *reversed(names[:index])).take()
    assert [each.name for each in tmp_path.glob("vms/*/borrowed/*")] == ["a"] * 5


@pytest.mark.parametrize(("limit", "most_blocks"), [(None, 5), (3, 11)])
@asynchronous
async def test_a_line_of_clones_stores_no_block_again_and_beyond_the_limit_only_the_fewest(
    tmp_path, monkeypatch, limit, most_blocks
):
    if limit:
        monkeypatch.setattr("plasmacloud.backup.templates._MOST_LENDERS", limit)
    client, top, names = MemoryClient(), FolderDestination(tmp_path), "zabcde"
    await (original := Vm(client, top, "z")).take()
    for block, name in enumerate(names[1:]):
        clone = Vm(client, top, name, names[block])
        clone.data[:] = original.data
        clone.data[block * BLOCK : (block + 1) * BLOCK] = clone.random.randbytes(BLOCK)
        assert (await clone.take()).proven
        original = clone
    assert await original.is_restorable()
    assert stored_bytes(tmp_path) < SIZE + (most_blocks + 1) * BLOCK
    assert len(list(tmp_path.glob("vms/e/borrowed/*"))) <= (limit or 5)


@asynchronous
async def test_chains_from_before_the_upgrade_begin_to_share_without_reading_their_disks(tmp_path):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    family = [Vm(client, top, name, *"abc".replace(name, ""), size_bytes=SIZE + 512) for name in "abc"]
    for may_share in (False, True):
        for each in family:
            each.may_share = may_share
            backup = await each.take()
            assert (backup.proven, backup.read_bytes == 0) == (True, may_share)
        assert all([await each.is_restorable() for each in family])
        assert (stored_bytes(tmp_path) < SIZE + 6 * BLOCK) == may_share
    await family[0].delete()
    for each in family[1:]:
        each.write(1 / 16)
        assert (await each.take()).proven
        assert await each.is_restorable()


@asynchronous
async def test_a_new_vm_with_the_name_of_a_lender_does_not_borrow_from_its_own_folder(tmp_path):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    await (lender := Vm(client, top, "a")).take()
    await Vm(client, top, "b", "a").take()
    await lender.delete()
    backup = await (successor := Vm(client, top, "a", "b")).take()
    async with successor.place.blobs() as blobs:
        assert "a" not in by_lender(await references.read_list(blobs, backup.name))
    assert await successor.is_restorable()


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@asynchronous
async def test_shared_chunks_last_until_their_last_user_is_deleted(tmp_path, order):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    chain = [Vm(client, top, "a"), Vm(client, top, "b", "a", size_bytes=SIZE + 512), Vm(client, top, "c", "b")]
    for each in chain:
        await each.take()
    for done, index in enumerate(order, 1):
        await chain[index].delete()
        assert all([await chain[left].is_restorable() for left in order[done:]])
    assert not chunk_files(tmp_path)
    assert not [file for kind in ("loans", "returned", "borrowed") for file in tmp_path.glob(f"vms/*/{kind}/*")]


@asynchronous
async def test_a_backup_that_is_deleted_before_the_loan_is_written_is_not_borrowed_from(tmp_path, monkeypatch):
    async def borrow_late(blobs, chunks, borrow=loans.borrow):
        if await lender.place.backups():
            await lender.delete()
        await borrow(blobs, chunks)

    client, top = MemoryClient(), FolderDestination(tmp_path)
    await (lender := Vm(client, top, "a")).take()
    monkeypatch.setattr(loans, "borrow", borrow_late)
    backup = await (borrower := Vm(client, top, "b", "a")).take()
    assert (backup.layout, backup.proven, await borrower.is_restorable()) == ("chunks-3", True, True)


@asynchronous
async def test_an_error_at_any_write_of_a_borrower_loses_and_leaks_no_lent_chunk(tmp_path, monkeypatch):
    def failing(call):
        async def run(*arguments):
            if next(steps) >= failing_step:
                raise StorageError("injected")
            await call(*arguments)

        return run

    for name in ("write", "delete"):
        monkeypatch.setattr(FolderBlobs, name, failing(getattr(FolderBlobs, name)))
    for failing_step in itertools.count():
        client, top, steps = MemoryClient(), FolderDestination(tmp_path / str(failing_step)), itertools.repeat(-1)
        await (lender := Vm(client, top, "a", size_bytes=2 * BLOCK)).take()
        borrower, steps = Vm(client, top, "b", "a", size_bytes=2 * BLOCK), itertools.count()
        with contextlib.suppress(StorageError):
            await borrower.take()
            await borrower.delete()
        is_last, steps = next(steps) <= failing_step, itertools.repeat(-1)
        assert await lender.is_restorable()
        await lender.delete()
        assert not await borrower.place.backups() or await borrower.is_restorable()
        await borrower.delete()
        for each in (borrower, lender):
            await prune_source(client, each.place, {BY_COMMAND: 1})
        folder = tmp_path / str(failing_step) / "vms"  # A list that has lost its metadata unannounced keeps its chunks.
        assert bool(list(folder.glob("a/chunks/*/*"))) == bool(list(folder.glob("b/refs/*"))), failing_step
        if is_last:
            break
    assert failing_step > 10


@asynchronous
async def test_a_corrupt_loan_stops_the_lenders_deletions_until_the_borrower_has_replaced_it(tmp_path):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    await (lender := Vm(client, top, "a")).take()
    await (borrower := Vm(client, top, "b", "a")).take()
    next(tmp_path.glob("vms/a/loans/*")).write_bytes(b"corrupt")
    with pytest.raises(StorageError, match="is corrupt"):
        await lender.delete()
    await borrower.take()
    await lender.delete()
    assert await borrower.is_restorable()


@asynchronous
async def test_damage_to_a_shared_chunk_and_its_repair_show_in_every_vm(tmp_path):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    await (lender := Vm(client, top, "a")).take()
    await (borrower := Vm(client, top, "b", "a")).take()
    max(chunk_files(tmp_path), key=lambda each: each.stat().st_size).write_bytes(b"corrupt")
    assert all([problem async for _, problem in check_source(client, borrower.place, borrower, KEY)])
    assert (await lender.place.backups())[0].damaged_chunks == 1
    assert (await lender.take()).proven
    assert (await borrower.place.backups())[0].proven
    assert await borrower.is_restorable()


@asynchronous
async def test_nothing_is_borrowed_from_a_backup_with_another_key(tmp_path):
    client, top = MemoryClient(), FolderDestination(tmp_path)
    await Vm(client, top, "a").take(key=b"x" * 32)
    backup = await Vm(client, top, "b", "a").take()
    assert (backup.layout, backup.proven) == ("chunks-3", True)


def test_relatives_are_in_the_same_project_and_begin_with_the_original():
    def vm(name, image, created_ns):
        return VmSpec(name=name, uuid=name, image=image, created_ns=created_ns)

    clone = replace(vm("clone", snapshot_image(new_snapshot_id("old"), ""), 9), origin="debian")
    specs = [vm("old", "debian", 1), vm("new", "debian", 8), vm("foreign@b", "debian", 9), vm("x", "alpine", 9), clone]
    assert family_of(clone, specs).relatives == [Relative("old", "old", 9), Relative("new", "new")]
    assert family_of(vm("newest", "debian", 10), specs)[1:] == (
        [Relative(it, it) for it in ("old", "new", "clone")],
        False,
    )
    assert family_of(specs[2], specs).relatives == []


@pytest.mark.parametrize("is_allowed", [False, True])
@asynchronous
async def test_chunks_are_shared_only_once_no_release_runs_that_ignores_loans(monkeypatch, is_allowed):
    client = MemoryClient()
    for name in "ab":
        await client.put(VMS + name, encode_record(VmSpec(name=name, uuid=name, image="debian")))
    monkeypatch.setattr(vms, "allows", lambda _, feature: asyncio.sleep(0, is_allowed and feature == "shared-chunks"))
    assert len((await vms.VmSource("a", None).family(client)).relatives) == is_allowed


@asynchronous
async def test_the_requests_of_a_new_process_do_not_grow_with_the_kept_backups(monkeypatch):
    s3, counts = MemoryS3(monkeypatch), []
    vm = Vm(MemoryClient(), s3.top, "a")
    for keep in (7, 21):
        for _ in range(keep + 1):
            monkeypatch.setattr(summaries, "_memory", summaries._Memory())
            s3.requests = 0
            assert (await vm.take(keep)).proven
        counts.append(s3.requests)
    assert counts[0] == counts[1]


@asynchronous
async def test_borrowed_chunks_stay_locked_as_long_as_any_backup_that_uses_them(monkeypatch):
    s3, client = MemoryS3(monkeypatch), MemoryClient()
    lender, borrower = Vm(client, s3.top, "a"), Vm(client, s3.top, "b", "a")
    for vm, days in ((lender, 10), (borrower, 20), (lender, 21), (borrower, 40)):
        s3.default_lock = datetime.now(UTC).replace(microsecond=0) + timedelta(days=days)
        backup = await vm.take(keep=9)
        assert backup.failure == ""
        async with vm.place.blobs() as blobs:
            used = [blobs.path(f"chunks/{each}").key for each in await references.read_list(blobs, backup.name)]
        assert any("/vms/a/" in key for key in used)
        assert min(s3.locks[key] for key in used) >= s3.default_lock


@pytest.mark.parametrize("has_lender", [True, False])
@asynchronous
async def test_s3_chunks_are_downloaded_at_most_once_a_month_but_are_downloaded(monkeypatch, has_lender):
    s3, client, began_ns, days = MemoryS3(monkeypatch), MemoryClient(), time.time_ns(), {}
    family = [Vm(client, s3.top, "a"), *(Vm(client, s3.top, name, "a") for name in "bc")]
    for day in range(0, 96, 5):
        monkeypatch.setattr(time, "time_ns", lambda day=day: began_ns + day * DAY_NS)
        for vm in family:
            assert (await vm.take(keep=9)).proven
            for backup in due_for_scrub(await vm.place.backups(), time.time_ns()):
                await scrub_backup(vm.place, vm.below, backup, KEY, set())
        if not (day or has_lender):
            await family.pop(0).delete()
        while s3.downloads:
            key, size_bytes = s3.downloads.pop()
            days.setdefault(key, []).extend([day] * (size_bytes >= BLOCK))
    data = [each for each in days.values() if each]
    assert all(len(each) >= 2 for each in data)
    assert min(later - earlier for each in data for earlier, later in itertools.pairwise(each)) >= 30
    assert max(later - earlier for each in data for earlier, later in itertools.pairwise(each)) <= 65
