"""Backups of disks with many regions, at scaled sizes: what they cost, how they resume, and what they leave behind."""

import asyncio
import random
import time
from unittest import mock

import pytest
from bench._backup_year import REFERENCE_SHARE, worst_overhead
from simulated_disk import KEY, Disk, save_disk

from plasmacloud.backup.chunks import pages, references, region_copy, volume_writer, writer
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.manifest import LAYOUT, PAGED_LAYOUT, Manifest, StoredFile
from plasmacloud.backup.chunks.pages import has_turn
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.backup.pruning import prune_source
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.retention import Retention
from plasmacloud.backup.schedule import log_backup
from plasmacloud.base.errors import StorageError
from plasmacloud.vmc.storage.shared.block_set import BlockSet

BLOCK, CHUNK, REGION, DAY_NS = 64, 512, 1024, 86400 * 10**9


@pytest.fixture
def scaled(monkeypatch):
    async def at_once(work, *arguments, **options):
        await asyncio.sleep(0)
        return work(*arguments, **options)

    for module in (pages, region_copy, writer):
        monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(pages, "SMALLEST_REGION_BYTES", REGION)
    monkeypatch.setattr(volume_writer, "_LISTED_BYTES", 4 * REGION)
    for module in (region_copy, volume_writer, writer):
        monkeypatch.setattr(module, "BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(
        asyncio.BaseEventLoop, "run_in_executor", lambda loop, _, *call: loop.create_task(at_once(*call))
    )
    monkeypatch.setattr("plasmacloud.backup.integrity.has_turn", lambda *_: False)
    monkeypatch.setattr(volume_writer, "has_turn", lambda *_: False)
    for name in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(name, lambda _: None)


@pytest.fixture
def chunk_reads(monkeypatch):
    """The sizes of the reads of chunks and pages."""

    async def counted(blobs, name, span=None, read=FolderBlobs.read):
        data = await read(blobs, name, span)
        sizes.extend([len(data)] if name.startswith("chunks/") else [])
        return data

    sizes = []
    monkeypatch.setattr(FolderBlobs, "read", counted)
    return sizes


class Tracked(Disk):
    """A disk that knows its changes since any checkpoint. ``format`` selects the writer."""

    def __init__(self, folder, regions):
        super().__init__(folder, regions * REGION)
        self.folder, self.log, self.format = folder, [], "paged"

    def change(self, blocks, *, zeros=False):
        for block in blocks:
            self.data[block * BLOCK : (block + 1) * BLOCK] = bytes(BLOCK) if zeros else self.random.randbytes(BLOCK)
            self.log.append(block)

    def resize(self, size_bytes):
        self.data, self.sizes = self.data[:size_bytes].ljust(size_bytes, b"\0"), {"": size_bytes}

    async def extents(self, volume, *, changed):
        return (
            [(block * BLOCK, BLOCK) for block in sorted({*self.log[self.since :]})]
            if changed
            else [(0, len(self.data))]
        )

    async def save_chunks(self, client, writer):
        head = Manifest(source=self.below, checkpoint=str(len(self.log)))
        if self.format == "0.5.0":  # Its chunks hold blocks of several regions.
            offsets = self.random.sample(range(0, len(self.data), BLOCK), -(-len(self.data) // BLOCK))
            extents = [it for at in offsets for it in await writer.add(at, bytes(self.data[at : at + BLOCK]))]
            return await writer.finish(head, {"": StoredFile(len(self.data), sorted(extents))})
        self.since = int(writer.previous.checkpoint or 0)
        return await writer.finish(head, await save_disk(self, writer, head))

    def interrupt(self, offset, **options):
        self.fails_at = offset
        with pytest.raises(StorageError, match="the server died"):
            self.back_up(**options)
        self.fails_at = None

    def stored(self):
        return {f"{path.parent.name}/{path.name}" for path in self.folder.glob("chunks/*/*")}

    async def needed(self):
        """Return the chunks that reading all backups touches."""
        names = set()
        for backup in await self.place.backups():
            async with open_chunks(self.place, backup, KEY, self.below) as reader:
                assert [each async for each in reader.read_allocated("")]
                assert reader.intact == await references.read_list(FolderBlobs(self.folder), backup.name)
                names.update(reader.intact)
        return names


def test_the_same_changes_cost_the_same_on_ten_times_the_data(scaled, tmp_path, chunk_reads):
    costs = []
    for regions in (4, 40):
        disk = Tracked(tmp_path / str(regions), regions)
        disk.back_up()
        disk.change([1, 20, 21])
        before, chunk_reads[:] = disk.stored(), []
        costs.append((disk.back_up(keep=1).read_bytes, len(chunk_reads), len(disk.stored() ^ before)))
    assert costs == [(3 * BLOCK, 6, 6)] * 2


@pytest.mark.parametrize("seed", range(3))
def test_an_old_chain_continues_with_only_its_changes_and_keeps_exactly_the_needed_chunks(scaled, tmp_path, seed):
    disk, chance, kept = Tracked(tmp_path, 6), random.Random(seed), []
    for day, disk.format in enumerate(["0.5.0", *["paged"] * 13]):
        disk.change(blocks := chance.sample(range(len(disk.data) // BLOCK), chance.randrange(40)), zeros=day % 5 == 4)
        backup = disk.back_up(keep=2)
        assert (backup.proven, backup.layout) == (True, PAGED_LAYOUT if disk.format == "paged" else LAYOUT)
        assert not day or backup.read_bytes == len(blocks) * BLOCK
        kept = [*kept[-1:], (backup, bytes(disk.data))]
        assert all(disk.restored(each) == data for each, data in kept)
        assert disk.stored() == asyncio.run(disk.needed())


@pytest.mark.parametrize("has_lost_its_checkpoint", [False, True])
def test_an_interrupted_full_read_continues_and_shows_only_the_last_moment(scaled, tmp_path, has_lost_its_checkpoint):
    disk = Tracked(tmp_path, 12)
    if has_lost_its_checkpoint:
        disk.back_up()
        disk.data.reverse()
        disk.incremental.clear()
    for region in (4, 8, 1):
        disk.interrupt(region * REGION)
        disk.incremental.add("")
        disk.change([3, 20, 190])
    backup = disk.back_up(keep=1)
    assert (backup.proven, backup.read_bytes, disk.restored(backup)) == (True, 4 * REGION + 2 * BLOCK, disk.data)
    assert disk.stored() == asyncio.run(disk.needed())
    assert not [*tmp_path.glob("progress/*"), *tmp_path.glob("unfinished/*")]


@pytest.mark.parametrize(
    ("cause", "reason"),
    [("crash", "a crash"), ("lost log", "does not know"), ("flag", "was requested"), ("week", "weekly")],
)
def test_a_backup_that_must_read_everything_says_why_resumes_and_stores_only_the_changes(
    scaled, tmp_path, monkeypatch, cause, reason
):
    disk, notices = Tracked(tmp_path, 12), []
    disk.back_up()
    disk.change([3, 190])
    disk.change([40], zeros=True)
    disk.log += range(12 * REGION // BLOCK) if cause == "crash" else ()
    disk.incremental -= {""} if cause == "lost log" else set()
    monkeypatch.setattr(volume_writer, "REGION_BYTES", REGION)
    monkeypatch.setattr(time, "time_ns", lambda now=time.time_ns: now() + (7 * DAY_NS - 60 * 10**9) * (cause == "week"))
    disk.interrupt(8 * REGION, full=cause == "flag", notice=notices.append)
    disk.incremental.add("")
    backup = disk.back_up(full=cause == "flag", keep=1)
    assert notices == [f"reading all data, because {backup.full_read}"]
    assert reason in backup.full_read
    assert (backup.read_bytes, backup.compared_bytes) == (BLOCK, 4 * REGION - BLOCK)
    assert (backup.proven, backup.warning, disk.restored(backup)) == (True, "", disk.data)
    assert disk.stored() == asyncio.run(disk.needed())
    assert not disk.back_up().full_read


@pytest.mark.parametrize("format", ["paged", "0.5.0"])
def test_writes_that_the_pool_has_not_listed_are_stored_and_reported_within_a_week(
    scaled, tmp_path, monkeypatch, format
):
    disk, clock = Tracked(tmp_path, 14), [time.time_ns()]
    monkeypatch.setattr(time, "time_ns", lambda: clock[0])
    monkeypatch.setattr(volume_writer, "has_turn", has_turn)
    disk.change(range(16, 32), zeros=True)
    disk.format = format  # Releases before 0.7.0 stored no digests.
    disk.back_up()
    disk.format = "paged"
    disk.back_up()
    disk.change([17, 100])
    disk.change([200], zeros=True)
    disk.log[-3:], week = (), []
    for _ in range(7):
        clock[0] += DAY_NS
        week.append(disk.back_up())
    assert disk.restored(week[-1]) == disk.data
    assert sum(it.read_bytes for it in week) == 3 * BLOCK
    assert sum(it.read_bytes + it.compared_bytes for it in week) == len(disk.data)
    assert max(it.compared_bytes for it in week) <= 3 * REGION
    assert sum(int(it.warning.split()[0]) for it in week if it.warning) == 3 * BLOCK


@pytest.mark.parametrize("format", ["paged", "0.5.0"])
def test_growth_from_an_unaligned_size_is_not_reported_as_a_missed_write(scaled, tmp_path, format):
    disk = Tracked(tmp_path, 2)
    disk.resize(REGION + BLOCK + 5)
    disk.format = format
    disk.back_up()
    disk.format = "paged"
    for size_bytes in (REGION + BLOCK + 9, 3 * REGION + 1):
        disk.resize(size_bytes)
        backup = disk.back_up(full=True)
        assert (backup.proven, backup.warning, disk.restored(backup)) == (True, "", disk.data)


@pytest.mark.parametrize("mishap", ["outage during its verification", "corrupt manifest"])
def test_a_failed_backup_does_not_make_the_next_one_store_everything(scaled, tmp_path, mishap):
    (disk := Tracked(tmp_path, 4)).back_up()
    disk.change([3])
    if mishap == "corrupt manifest":
        (tmp_path / f"{disk.back_up().name}.backup").write_bytes(b"rot")
    else:
        with mock.patch.object(ChunkReader, "verify", side_effect=StorageError("the destination is unreachable")):
            assert disk.back_up().failed
    disk.change([40])
    backup = disk.back_up(keep=2)
    assert (backup.proven, backup.full_read, disk.restored(backup)) == (True, "", disk.data)
    assert backup.read_bytes == (2 if mishap == "corrupt manifest" else 1) * BLOCK
    assert disk.restored(disk.back_up(keep=1)) == disk.data
    assert disk.stored() == asyncio.run(disk.needed())


def test_the_warning_about_a_missed_write_is_logged_and_a_backup_without_its_locks_fails(scaled, tmp_path, capsys):
    (disk := Tracked(tmp_path, 2)).back_up()
    disk.data[0] ^= 1
    with mock.patch.object(type(disk.place), "protect", side_effect=StorageError("refused")):
        log_backup(disk.place, disk, backup := disk.back_up(full=True))
    assert "may lack this data" in capsys.readouterr().err
    assert (backup.proven, "is not immutable" in backup.failure) == (True, True)


def test_the_chunks_of_an_interrupted_attempt_are_verified_with_the_backup(scaled, tmp_path):
    (disk := Tracked(tmp_path, 4)).interrupt(2 * REGION)
    min(tmp_path.glob("chunks/*/0")).write_bytes(b"rot")
    assert disk.back_up().failed


def test_pruning_discards_only_an_old_attempt(scaled, tmp_path, monkeypatch):
    (disk := Tracked(tmp_path, 4)).interrupt(REGION)
    disk.interrupt(3 * REGION)
    asyncio.run(prune_source(None, disk.place, {}))
    assert len(disk.stored()) == 9
    monkeypatch.setattr("plasmacloud.backup.pruning._RESUMABLE_S", -3600)
    asyncio.run(prune_source(None, disk.place, {}))
    assert not disk.stored()


def test_an_attempt_that_has_filled_the_destination_is_discarded(scaled, tmp_path, monkeypatch):
    monkeypatch.setattr(FolderBlobs, "free_bytes", lambda _: asyncio.sleep(0, 0))
    (disk := Tracked(tmp_path, 4)).interrupt(2 * REGION)
    assert not disk.stored()


@pytest.mark.parametrize("number", range(6))
def test_a_damaged_chunk_or_page_costs_only_its_region(scaled, tmp_path, number):
    first = (disk := Tracked(tmp_path, 2)).back_up()
    (tmp_path / f"chunks/{first.name}/{number}").unlink()
    assert disk.back_up().failed
    backup = disk.back_up()
    assert (backup.proven, backup.read_bytes, disk.restored(backup)) == (True, REGION, disk.data)


@pytest.mark.parametrize("key", [None, KEY])
def test_a_few_blocks_are_read_without_the_rest_of_their_chunk_and_are_verified(tmp_path, chunk_reads, key):
    async def read():
        async with open_chunks(disk.place, backup, key, disk.below) as reader:
            return [each async for each in reader.read_allocated("", only=BlockSet.of(wanted, 64 << 10).within)]

    disk, wanted = Disk(tmp_path, 4 << 20), [(5 << 16, 1 << 16), (63 << 16, 1 << 16)]
    backup, chunk_reads[:] = disk.back_up(key=key), []
    assert asyncio.run(read()) == [(wanted, b"".join(disk.data[at : at + size] for at, size in wanted))]
    assert sum(chunk_reads) < 700 << 10
    with (tmp_path / f"chunks/{backup.name}/0").open("r+b") as file:
        file.seek(-1000, 2)
        file.write(b"damaged!")
    with pytest.raises(ChunkDamaged):
        asyncio.run(read())


def test_daily_backups_read_each_region_back_once_a_week_in_even_shares():
    days = [
        [it for it in range(700) if has_turn(day * DAY_NS, (day + 1) * DAY_NS, 7 * DAY_NS, it)]
        for day in range(100, 107)
    ]
    assert sorted(region for each in days for region in each) == [*range(700)]
    assert max(map(len, days)) < 105


@pytest.mark.parametrize("daily_share", [REFERENCE_SHARE, 0.01])
def test_a_year_of_daily_backups_takes_less_than_twice_the_needed_space(daily_share):
    assert worst_overhead(daily_share, Retention()) < 2


def test_a_chunk_set_agrees_with_a_plain_set():
    chance = random.Random(1)
    first, second = ({f"{chance.choice('ab')}/{chance.randrange(4000, 4200)}" for _ in range(200)} for _ in "12")
    ours = ChunkSet.decode(ChunkSet([*first, "a/1.tmp"]).encode())
    assert [{*ours}, {*ours - second}, {*ours | second}, len(ours)] == [
        first,
        first - second,
        first | second,
        len(first),
    ]
