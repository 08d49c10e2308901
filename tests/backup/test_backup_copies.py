"""`plasma backup copy`: what arrives in a copy, and that nothing at its origin can harm it."""

import asyncio
import json
import os
import shutil
import time

import msgspec
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from simulated_disk import KEY, Disk

from plasmacloud.backup.chunks import loans
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.chunk_set import ChunkSet, pack_list
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.management import origin
from plasmacloud.backup.management.copy_retention import CopyRetention, find_expired_copies
from plasmacloud.backup.management.copying import copy_backups
from plasmacloud.backup.pruning import prune_destination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import Backup, Trial, name_at
from plasmacloud.base.errors import ConfigError, StorageError
from support.cli import Cli
from support.memory_store import MemoryClient

DAY_NS, FORGED = 86400 * 10**9, "vm-20260101T000000Z"
AT_ONCE = CopyRetention(keep_for_s=0, monthly=0)


class Sites:
    """A destination with one backup of a VM, and a place for its copy."""

    def __init__(self, directory):
        self.nas, self.vault = directory / "nas", directory / "vault"
        self.folder, self.disk = self.nas / "vms/a", Disk(self.nas / "vms/a", 9 << 20)
        self.expected = {}
        self.first = self.back_up()

    def back_up(self, keep=9):
        self.disk.write(0.02)
        backup = self.disk.back_up(keep)
        self.expected[backup.name] = bytes(self.disk.data)
        return backup

    def copy(self, rules=None, **options):
        places = map(FolderDestination, (self.nas, self.vault))
        return asyncio.run(copy_backups(*places, rules or CopyRetention(), **options))

    def intact(self):
        """Return the names of the copy's backups, after checking all their data."""

        async def read():
            place = FolderDestination(self.vault / "vms/a")
            for backup in (backups := await place.backups()):
                async with open_chunks(place, backup, KEY, "vms/a") as reader:
                    assert b"".join([piece async for piece in reader.read("")]) == self.expected[backup.name]
            return [each.name for each in backups if each.proven]

        return asyncio.run(read())

    def forge(self, chunks=None, name=FORGED, **fields):
        """Add a backup with the first one's manifest, and by default with its chunks."""
        shutil.copy(self.folder / f"{self.first.name}.backup", self.folder / f"{name}.backup")
        shutil.copy(self.folder / "refs" / self.first.name, self.folder / "refs" / name)
        if chunks is not None:
            (self.folder / "refs" / name).write_bytes(zstandard.compress(json.dumps(chunks).encode()))
        (self.folder / f"{name}.json").write_text(json.dumps(msgspec.to_builtins(self.first) | fields | {"name": name}))

    def files(self):
        return {file: file.read_bytes() for file in self.vault.rglob("*") if file.is_file()}


@pytest.fixture
def sites(tmp_path):
    return Sites(tmp_path)


def test_only_changes_are_copied_and_the_origins_prunes_are_not_followed(sites):
    assert sites.copy().read_bytes > 9 << 20
    second = sites.back_up(keep=1)
    result = sites.copy()
    assert (result.copied, result.problems) == (1, [])
    assert result.read_bytes < 1 << 20
    assert sites.copy().read_bytes == 0
    assert sites.intact() == [second.name, sites.first.name]


def test_a_cluster_does_not_prune_a_copy_by_its_own_rules(sites):
    sites.copy()
    with pytest.raises(ConfigError, match="is a copy"):
        asyncio.run(prune_destination(MemoryClient(), FolderDestination(sites.vault)))
    assert sites.intact() == [sites.first.name]


def test_an_interrupted_copy_continues_also_if_its_backup_was_pruned_meanwhile(sites, monkeypatch):
    async def lose_link(*_):
        raise StorageError("the link is down")
        yield

    with monkeypatch.context() as patch:
        patch.setattr(origin.Origin, "data", lose_link)
        assert "the link is down" in sites.copy().problems[0]
    assert sites.intact() == []
    second = sites.back_up(keep=1)
    assert sites.copy().read_bytes < 1 << 20
    assert sites.intact() == [second.name]
    assert os.listdir(sites.vault / "vms/a/refs") == [second.name]


def test_a_borrower_is_complete_in_the_copy_without_its_lenders_backups(sites):
    (borrower := sites.nas / "vms/b@shop").mkdir()
    shutil.move(sites.folder / f"{sites.first.name}.backup", borrower)
    shutil.move(sites.folder / f"{sites.first.name}.json", borrower)
    shutil.move(sites.folder / "refs", borrower)
    chunks = sorted(os.listdir(sites.folder / "chunks" / sites.first.name))
    borrowed = [f"{sites.first.name}_a/{number}" for number in chunks]
    (borrower / "refs" / sites.first.name).write_bytes(zstandard.compress(json.dumps(borrowed).encode()))
    assert (sites.copy().problems, sites.copy(AT_ONCE).problems) == ([], [])
    assert sorted(os.listdir(lent := sites.vault / "vms/a/chunks" / sites.first.name)) == chunks
    Cli().ok("backup", "delete", sites.vault, sites.first.name, "--of", "vms/b@shop")
    assert not lent.exists()


def test_the_bandwidth_limit_covers_all_bytes(sites, monkeypatch):
    delays_s = []
    delay_s = origin.Throttle.delay_s
    monkeypatch.setattr(origin.Throttle, "delay_s", lambda it, size, _: delays_s.append(delay_s(it, size, 0.0)) or 0)
    assert sites.copy(bytes_per_s=1000).read_bytes / 1000 == pytest.approx(delays_s[-1])


def test_an_expired_backup_is_deleted_and_not_copied_again(sites):
    second = sites.back_up()
    sites.copy()
    assert sites.copy(AT_ONCE).expired == 1
    assert sites.copy(AT_ONCE).copied == 0
    assert sites.intact() == [second.name]


def test_a_scrambled_or_wiped_origin_leaves_the_copy_unchanged(sites):
    sites.copy()
    before = sites.files()
    for file in (each for each in sites.nas.rglob("*") if each.is_file()):
        file.write_bytes(b"pay us")
    sites.copy()
    shutil.rmtree(sites.nas)
    with pytest.raises(StorageError, match="there are no backups"):
        sites.copy()
    assert sites.files() == before


def _link_chunk(sites, make):
    (folder := sites.folder / "chunks" / FORGED).mkdir()
    make(folder / "0")
    sites.forge([f"{FORGED}/0"])


def _link_folder(sites):
    (sites.folder / "chunks" / FORGED).symlink_to(sites.vault / "vms/a/chunks" / sites.first.name)
    sites.forge([f"{FORGED}/0"])


FORGERIES = {
    "future": lambda it: it.forge(taken_ns=time.time_ns() + DAY_NS),
    "huge number": lambda it: it.forge(size_bytes=10**400),
    "newer format": lambda it: it.forge(format=2),
    "checksum": lambda it: it.forge(sha256="0" * 64),
    "path": lambda it: it.forge([f"../{it.first.name}/0"]),
    "lender's path": lambda it: it.forge([f"{it.first.name}_../0"]),
    "own chunks as borrowed": lambda it: it.forge([f"{it.first.name}_a/0"]),
    "overlong mask": lambda it: it.forge({f"{it.first.name}/0": "0" * 1024 + "1"}),
    "no list": lambda it: it.forge("junk"),
    "source name": lambda it: (it.nas / "vms/\x1b[2J").mkdir(),
    "linked file": lambda it: _link_chunk(it, lambda file: file.symlink_to(f"../{it.first.name}/0")),
    "linked folder": _link_folder,
    "pipe": lambda it: _link_chunk(it, os.mkfifo),
    "junk chunk": lambda it: _link_chunk(it, lambda file: file.write_bytes(b"junk")),
}


@pytest.mark.parametrize("forge", FORGERIES.values(), ids=list(FORGERIES))
def test_invalid_input_is_reported_and_does_not_stop_other_backups(sites, forge):
    sites.copy()
    second = sites.back_up()
    forge(sites)
    result = sites.copy()
    assert (result.copied, len(result.problems)) == (1, 1)
    assert sites.intact() == [second.name, sites.first.name]


def test_a_flood_that_lists_old_chunks_replaces_nothing_and_is_removed_by_its_arrival(sites):
    sites.copy()
    (arrivals := sites.vault / "vms/a/arrivals.json").write_text(json.dumps({sites.first.name: 1}))
    for chunk in (sites.folder / "chunks" / sites.first.name).iterdir():
        chunk.write_bytes(chunk.read_bytes()[:50])
    for number in range(20):
        sites.forge(name=name_at("vm", number), taken_ns=time.time_ns())
    assert (sites.copy().copied, sites.copy().expired) == (20, 0)
    assert "deleted 20 backups" in Cli().ok("backup", "delete", sites.vault, "--copied-within", "1d")
    assert sites.intact() == [sites.first.name]
    assert json.loads(arrivals.read_text())[sites.first.name] == 1


def test_a_chunk_is_replaced_only_on_request_and_if_the_copy_has_found_it_damaged(sites):
    sites.copy()
    (sites.vault / "vms/a/chunks" / sites.first.name / "0").write_bytes(b"rot")
    (key := sites.nas / "key").write_text(KEY.hex())
    assert "cannot be restored" in Cli()("backup", "verify", sites.vault, "--key-file", key).stdout
    assert sites.copy().read_bytes == 0
    sites.copy(repair=True)
    Cli().ok("backup", "verify", sites.vault, "--key-file", key)
    assert sites.intact() == [sites.first.name]


def test_a_target_with_other_backups_or_inside_the_origin_is_refused(sites):
    Disk(sites.vault / "vms/b", 1 << 16).back_up()
    with pytest.raises(ConfigError, match="is not a copy"):
        sites.copy()
    sites.vault = sites.nas / "copy"
    with pytest.raises(ConfigError, match="would be inside"):
        sites.copy()


def test_the_command_remembers_the_retention_and_asks_before_it_shortens_that(sites):
    plasma, command = Cli(), ("backup", "copy", sites.nas, sites.vault)
    assert "copied 1 backup " in plasma.ok(*command, "--keep-for", "90d")
    plasma.ok(*command)
    assert "--yes" in plasma(*command, "--keep-for", "60d").stderr
    (listed,) = plasma.json("backup", "catalog", sites.vault)["sources"]
    assert (listed["source"], listed["backups"], listed["locked_until_ns"]) == ("vms/a", 1, 0)
    assert listed["used_bytes"] == sum(len(data) for file, data in sites.files().items() if "vms" in file.parts[-5:])


def _backups(prefix, days_and_dates):
    fields = {"machine": "", "release": "", "size_bytes": 0, "sha256": "", "trial": Trial(at_ns=0, took_s=0)}
    return {
        Backup(name=f"{prefix}{number}", taken_ns=taken_ns, **fields): day * DAY_NS
        for number, (day, taken_ns) in enumerate(days_and_dates)
    }


def _expired(arrivals, now_day):
    by_name, rules = {each.name: at_ns for each, at_ns in arrivals.items()}, CopyRetention(weekly=2, monthly=3)
    return {each.name for each in find_expired_copies(list(arrivals), by_name, rules, now_day * DAY_NS)}


@given(st.sets(st.integers(0, 200)), st.lists(st.tuples(st.integers(200, 230), st.integers(0, 999))))
def test_what_arrives_during_an_attack_expires_nothing_within_the_period(days, forged):
    genuine = _backups("genuine", [(day, day) for day in sorted(days)])
    assert _expired(genuine | _backups("forged", forged), 230) == _expired(genuine, 230)


def test_daily_arrivals_are_thinned_to_the_first_of_each_period():
    kept = set(range(151)) - {int(name) for name in _expired(_backups("", [(day, day) for day in range(151)]), 150)}
    assert kept == {31, 59, 90, 109, 116, *range(119, 151)}


@pytest.fixture
def synced(monkeypatch):
    """Record the inode numbers that are passed to ``fsync``."""
    inodes, fsync = set(), os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: inodes.add(os.fstat(file).st_ino) or fsync(file))
    return inodes


def test_the_chunks_and_folders_that_a_killed_copy_has_left_are_synced_before_the_commit(sites, synced, monkeypatch):
    async def check_and_finish(*arguments):
        assert [each for each in left if each.stat().st_ino not in synced] == []
        await finish(*arguments)

    shutil.copytree(sites.folder / "chunks", sites.vault / "vms/a/chunks")
    (sites.vault / "copy.json").write_text("{}")
    left = [sites.vault.parent, sites.vault, *(each for each in sites.vault.rglob("*") if each.is_dir())]
    finish = FolderDestination.finish
    monkeypatch.setattr(FolderDestination, "finish", check_and_finish)
    synced.clear()
    assert sites.copy().read_bytes < 1 << 20
    assert sites.intact() == [sites.first.name]


@pytest.mark.parametrize("rely_on_loan", [loans.borrow, loans.settle])
def test_the_loan_that_a_killed_run_has_left_is_synced_before_it_is_relied_on(tmp_path, synced, rely_on_loan):
    (folder := tmp_path / "a/loans").mkdir(parents=True)
    (folder / f"b.{0:016}").write_bytes(pack_list([f"{FORGED}/0"]))
    (folder / f"b.{1:016}").write_bytes(pack_list([f"{FORGED}/1"]))
    asyncio.run(rely_on_loan(FolderBlobs(tmp_path / "b"), ChunkSet([f"{FORGED}_a/1"])))
    assert {folder.stat().st_ino, folder.parent.stat().st_ino} <= synced
