"""Incremental backups of a simulated disk: what is read and stored, what comes back, and what pruning deletes."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from simulated_disk import BLOCK, KEY, Disk

from plasmacloud.backup.chunks import blobs
from plasmacloud.backup.chunks.extents import overlay
from plasmacloud.backup.creation import take_backup, verify_backup
from plasmacloud.backup.records import Backup, Trial
from plasmacloud.backup.retention import Retention, find_expired
from plasmacloud.base.errors import StorageError
from support.wait import DEADLINE_S

DAY_NS = 86400 * 10**9


def chunks(folder: Path) -> list[Path]:
    return sorted(folder.glob("chunks/*/*"))


def test_changing_one_percent_of_a_disk_stores_at_most_two_percent(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    first, old = disk.back_up(), bytes(disk.data)
    disk.write(0.01)
    second = disk.back_up()
    assert second.proven
    assert 0 < second.read_bytes <= second.size_bytes <= 0.02 * len(old)
    assert (disk.restored(first), disk.restored(second)) == (old, disk.data)
    assert not any(old[:64] in file.read_bytes() for file in chunks(tmp_path))


def test_without_change_tracking_only_changed_chunks_are_stored(tmp_path: Path) -> None:
    disk = Disk(tmp_path, 9 << 20)
    disk.back_up()
    disk.data[5] ^= 1
    disk.incremental.clear()
    second = disk.back_up()
    assert (second.read_bytes, second.compared_bytes) == (BLOCK, len(disk.data) - BLOCK)
    assert second.size_bytes < 2 * BLOCK
    assert "the pool does not know the changes" in second.full_read
    assert disk.restored(second) == disk.data


def test_pruning_frees_space_and_leaves_every_kept_backup_whole(tmp_path: Path, monkeypatch) -> None:
    for module in ("chunks.manifest", "chunks.writer", "chunks.pages", "chunks.region_copy"):
        monkeypatch.setattr(f"plasmacloud.backup.{module}.CHUNK_BYTES", 4 * BLOCK)
    disk, kept = Disk(tmp_path, 12 * BLOCK), []
    for number in range(10):
        disk.write(0.5, zeros=number % 4 == 3)
        kept = [*kept[-1:], (disk.back_up(keep=2), bytes(disk.data))]
        assert all(disk.restored(backup) == data for backup, data in kept)
    disk.write(1)
    disk.back_up(keep=1)
    assert sum(file.stat().st_size for file in chunks(tmp_path)) < 1.01 * len(disk.data)


@pytest.mark.parametrize("lost", ["refs/{}", "{}.json"])
def test_a_missing_record_never_causes_a_deletion(tmp_path: Path, lost: str) -> None:
    disk = Disk(tmp_path, 1 << 20)
    disk.back_up()
    second = disk.back_up()
    disk.back_up()
    needed = chunks(tmp_path)
    (tmp_path / lost.format(second.name)).unlink()
    disk.write(1)
    if lost.startswith("refs"):
        with pytest.raises(StorageError, match="nothing was pruned"):
            disk.back_up(keep=3)
    else:
        disk.back_up(keep=1)
    assert set(needed) <= set(chunks(tmp_path))


def test_an_interrupted_backup_leaves_nothing(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.fails_at = 24 << 20
    with pytest.raises(StorageError, match="the server died"):
        disk.back_up()
    assert chunks(tmp_path) == []


@pytest.fixture
def slow_folder(monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Event, threading.Event]:
    """Hold every chunk write in its thread. Return the events "a write has begun" and "the writes may continue"."""
    begun, released, write = threading.Event(), threading.Event(), blobs._write_file

    def held_write(path: Path, data: bytes) -> None:
        if path.parent.parent.name == "chunks":
            begun.set()
            assert released.wait(DEADLINE_S)
        write(path, data)

    monkeypatch.setattr(blobs, "_write_file", held_write)
    return begun, released


def cancel_during_a_write(disk: Disk, begun: threading.Event, released: threading.Event, patience_s: float) -> None:
    """Cancel a backup, and release its writes when it has ended or after ``patience_s``."""

    async def run() -> None:
        backup = asyncio.create_task(take_backup(None, disk.place, disk, machine="n1", key=KEY, trial=False, keep=9))
        assert await asyncio.to_thread(begun.wait, 60)
        backup.cancel()
        await asyncio.wait([backup], timeout=patience_s)
        released.set()
        with pytest.raises(asyncio.CancelledError):
            await backup

    asyncio.run(run())


def test_a_cancelled_backup_removes_the_chunks_that_were_being_written(tmp_path: Path, slow_folder) -> None:
    cancel_during_a_write(Disk(tmp_path, 1 << 20), *slow_folder, patience_s=0.3)
    assert chunks(tmp_path) == []


def test_the_next_backup_removes_a_chunk_that_a_hung_write_stored_late(tmp_path, slow_folder, monkeypatch) -> None:
    monkeypatch.setattr("plasmacloud.backup.chunks.writer._ABORT_S", 0.01)
    cancel_during_a_write(disk := Disk(tmp_path, 1 << 20), *slow_folder, patience_s=60)
    assert chunks(tmp_path) != []
    following = disk.back_up()
    assert {chunk.parent.name for chunk in chunks(tmp_path)} == {following.name}


def test_damage_is_found_and_the_next_backup_is_full(tmp_path: Path) -> None:
    disk = Disk(tmp_path, 1 << 20)
    disk.back_up(key=None)
    chunks(tmp_path)[0].write_bytes(b"rot")
    second = disk.back_up(key=None)
    assert second.proven, "shared chunks are read again only once a week"
    aged = replace(second, read_all_ns=second.read_all_ns - 8 * DAY_NS)
    assert asyncio.run(verify_backup(disk.place, disk, aged, None)).failed
    third = disk.back_up(key=None)
    assert disk.restored(third, None) == disk.data
    chunks(tmp_path)[-1].unlink()
    assert disk.back_up(key=None).failed


def test_a_key_accepts_only_what_it_encrypted_for_this_source(tmp_path: Path) -> None:
    disk = Disk(tmp_path, 1 << 20)
    plain, sealed = disk.back_up(key=None), disk.back_up()
    for backup, key, source, why in (
        (plain, KEY, "vms/a", "is not encrypted"),
        (replace(plain, sealed=True), KEY, "vms/a", "was not encrypted"),
        (sealed, b"1" * 32, "vms/a", "another key"),
        (sealed, KEY, "vms/b", "is a backup of vms/a"),
    ):
        with pytest.raises(StorageError, match=why):
            disk.restored(backup, key, source)


def ranges_of(points: set[int]) -> list[tuple[int, int]]:
    ends = sorted(points)
    return [(start, end - start) for start, end in zip(ends[::2], ends[1::2], strict=False)]


@given(st.lists(st.sets(st.integers(0, 40)), max_size=5))
def test_overlay_agrees_with_a_map_of_single_bytes(rounds: list[set[int]]) -> None:
    extents, expected = [], {}
    for chunk, points in enumerate(rounds):
        changed = ranges_of(points)
        written = [(start, length, chunk, 100 + start) for start, length in changed[::2]]  # the others became zero
        expected = {at: to for at, to in expected.items() if not any(0 <= at - start < n for start, n in changed)}
        expected |= {start + i: (chunk, to + i) for start, length, _, to in written for i in range(length)}
        extents = overlay(extents, changed, written)
        assert [(at + i, (c, to + i)) for at, n, c, to in extents for i in range(n)] == sorted(expected.items())


def on_day(day: float, **more: Any) -> Backup:
    facts = {"machine": "n1", "release": "", "size_bytes": 1, "sha256": "", "trial": Trial(at_ns=0, took_s=0)}
    return Backup(name=str(day), taken_ns=int(day * DAY_NS), **facts | more)


def kept(backups: list[Backup], rules: Retention, today: float = 1000) -> list[str]:
    expired = find_expired(backups, rules, int(today * DAY_NS))
    return [each.name for each in backups if each not in expired]


def test_retention_keeps_daily_weekly_and_monthly_backups() -> None:
    twice_a_day = [on_day(half / 2) for half in range(180)]  # day 0 is Thursday 1 January, day 89 Tuesday 31 March
    rules = Retention(last=2, daily=2, weekly=3, monthly=3)
    assert kept(twice_a_day, rules) == ["30.5", "58.5", "80.5", "87.5", "88.5", "89.0", "89.5"]


def test_failures_wrong_clocks_and_reused_names_displace_nothing() -> None:
    good, rules = [on_day(1, identity="a"), on_day(2, identity="a")], Retention(last=2)
    failed = Trial(at_ns=0, took_s=0, problem="bad")
    for others in ({"trial": failed, "identity": "a"}, {"identity": "b"}):
        assert kept([*good, *(on_day(day, **others) for day in range(3, 9))], rules) == ["1", "2", "7", "8"]
    assert kept([*good, on_day(50), on_day(51)], rules, today=3) == ["1", "2", "50", "51"]


def test_trimmed_space_is_not_read_and_is_restored_as_zeros(tmp_path: Path) -> None:
    class Trimmed(Disk):
        async def extents(self, volume: str, *, changed: bool) -> list[tuple[int, int]]:
            return [(0, len(self.data) if changed else self.fails_at or len(self.data))]

        async def read(self, volume: str, offset: int, length: int) -> bytes:
            assert offset + length <= (self.fails_at or len(self.data))
            return await super().read(volume, offset, length)

    disk = Trimmed(tmp_path, 1 << 20)
    disk.back_up()
    disk.data[:], disk.fails_at = (b"x" * 65536).ljust(1 << 20, b"\0"), 65536
    assert disk.restored(disk.back_up()) == disk.data
