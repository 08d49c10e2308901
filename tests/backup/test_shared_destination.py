"""Clusters and sources that use one destination do not harm each other."""

import asyncio

import pytest
from msgspec.structs import replace

from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.coverage import last_verified_ns
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.inventory import Incarnation, drop_inherited_exclusions, read_names
from plasmacloud.backup.ownership import CLUSTER
from plasmacloud.backup.pruning import prune_destination
from plasmacloud.backup.records import BY_USER, EXCLUDED, Trial, read_report
from plasmacloud.backup.schedule import Schedule, log_backup
from plasmacloud.client import Client
from plasmacloud.identity.records import PROJECTS
from plasmacloud.operations.api.backup_routes import Backups, BackupTarget
from plasmacloud.operations.health.snapshot_watcher import read_snapshot
from support.cli import Cli
from support.store import ChainFire


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


class Files:
    """A source with one file. It stands in for the store too, whose real backup starts processes."""

    def __init__(self, below="", data=b"data"):
        self.kind, self.below, self.data = "vm" if below else "store", below, data

    async def save_chunks(self, client, writer):
        return await writer.finish(Manifest(source=self.below), {"": StoredFile(4, await writer.add(0, self.data))})

    async def try_use(self, client, reader):
        pass


@pytest.fixture(autouse=True)
def _cheap_store_backups(monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", Files)


def call(store, work):
    async def main():
        async with Client(store.endpoints, timeout=60) as client:
            return await work(client)

    return asyncio.run(main())


def back_up(store, folder, *sources, last=1, **settings):
    """Return the names of the sources that were backed up, and the errors."""

    async def subjects(_client):
        return sources

    taken, place = [], FolderDestination(folder)
    schedule = Schedule(place=lambda: place, subjects=subjects, machine="n1", key=None, keep={"last": last}, **settings)
    problems = call(store, lambda client: schedule.take_due(client, lambda _, source, __: taken.append(source.below)))
    return taken, list(map(str, problems))


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_a_second_cluster_takes_and_reads_its_own_backups(store, tmp_path):
    plasma = Cli("--endpoints", store.address)
    back_up(store, tmp_path, Files("vms/a"), every_s=3600)
    before, first = contents(tmp_path), plasma.json("backup", "list", tmp_path)
    plasma.ok("kv", "del", CLUSTER)  # This makes it another cluster whose store has the same ID.
    assert back_up(store, tmp_path, Files("vms/a"), every_s=3600) == (["", "vms/a"], [])
    assert before.items() <= contents(tmp_path).items()
    assert plasma.json("backup", "list", tmp_path)[0]["cluster"] != first[0]["cluster"]
    assert plasma.json("backup", "list", tmp_path / "clusters/first") == first
    assert "backups of 2 clusters" in plasma.fails("backup", "fetch", tmp_path, "--to", tmp_path / "file")


@pytest.mark.parametrize("kept", [(1, 3), (3, 1)])
def test_each_cluster_keeps_and_prunes_backups_by_its_own_rules(store, tmp_path, kept):
    plasma, identities = Cli("--endpoints", store.address), []
    with store.client() as client:
        for last in kept:
            client.delete(CLUSTER)
            for _ in range(3):
                assert back_up(store, tmp_path, last=last) == ([""], [])
            identities.append(client.get(CLUSTER).first.value)
        for identity, last in zip(identities, kept, strict=True):
            client.put(CLUSTER, identity)
            pruned = call(store, lambda client: prune_destination(client, FolderDestination(tmp_path)))
            assert (pruned["deleted"], pruned["problems"]) == (0, [])
            assert len(plasma.json("backup", "list", tmp_path)) == last


@pytest.mark.parametrize("own", [True, False])
def test_only_the_cluster_that_began_an_unmarked_destination_continues_it(store, tmp_path, own):
    back_up(store, tmp_path)
    store_id = call(store, lambda client: client.get("any")).header.cluster_id
    Folder(tmp_path).describe(replace(Folder(tmp_path).backups()[0], cluster="", identity=f"{store_id * own:x}"))
    (tmp_path / "owner").unlink()
    back_up(store, tmp_path)
    assert ((tmp_path / "owner").exists(), (tmp_path / "clusters").exists()) == (own, not own)


def test_a_source_that_crashes_does_not_stop_the_others(store, tmp_path):
    taken, (problem,) = back_up(store, tmp_path, Files("vms/a", None), Files("vms/b"))
    assert taken == ["", "vms/b"]
    assert problem.startswith("vms/a: unexpected error")


def test_a_source_may_not_use_the_space_that_the_store_needs(store, tmp_path, monkeypatch):
    monkeypatch.setattr(FolderBlobs, "free_bytes", lambda _: asyncio.sleep(0, 100))
    taken, (problem,) = back_up(store, tmp_path, Files("vms/a"))
    assert (taken, "does not fit" in problem) == ([""], True)
    assert not any(contents(tmp_path / "vms").values())


def test_a_new_project_or_vm_inherits_neither_backups_nor_exclusions(store, tmp_path):
    back_up(store, tmp_path, Files("vms/db@shop"))

    async def check(client):
        backups = Backups(BackupTarget(str(tmp_path)))
        _, (backup,), _ = await backups.of_vm(client, "db@shop")
        await client.put(PROJECTS + "shop", f'{{"name": "shop", "created_s": {backup.taken_ns / 1e9 + 1}}}')
        assert (await backups.of_vm(client, "db@shop"))[1] == []
        await client.put(EXCLUDED + "vms/db@shop", "old")
        for identity, expected in (("old", ["vms/db@shop"]), ("new", [])):
            await drop_inherited_exclusions(client, {"vms/db@shop": Incarnation(identity, 0)})
            assert await read_names(client, EXCLUDED) == expected

    call(store, check)


def test_a_manual_run_keeps_the_scheduled_backups_of_an_earlier_release(store, tmp_path):
    back_up(store, tmp_path)
    Folder(tmp_path).describe(old := replace(Folder(tmp_path).backups()[0], series=""))
    (tmp_path / "retention.json").write_text('{"last": 8}')
    back_up(store, tmp_path)
    assert old in Folder(tmp_path).backups()


def test_a_run_rereads_old_backups_and_reports_their_damage(store, tmp_path):
    back_up(store, tmp_path, Files("vms/a", b"old!"))
    folder = Folder(tmp_path / "vms/a")
    folder.describe(old := replace(folder.backups()[0], series=BY_USER, trial=Trial(at_ns=0, took_s=0)))
    next(folder.path.glob("chunks/*/*")).write_bytes(b"rot")
    back_up(store, tmp_path, Files("vms/a", b"new!"))
    assert list(call(store, lambda client: read_report(client, "n1")).defects["vms/a"].damaged) == [old.name]


def test_a_slow_run_does_not_hide_a_backup_that_another_run_took_meanwhile(store, tmp_path):
    async def run(client, every_s, *sources):
        place, subjects = FolderDestination(tmp_path), lambda _client: asyncio.sleep(0, sources)
        schedule = Schedule(place=lambda: place, subjects=subjects, machine="n1", key=None, every_s=every_s)
        assert await schedule.take_due(client, log_backup) == []
        return [each for each in (await read_snapshot(client)).backups if each.folder == str(tmp_path)]

    class Slow(Files):
        async def save_chunks(self, client, writer):
            await run(client, 0, Files("buckets/a"))
            return await super().save_chunks(client, writer)

    reports = call(store, lambda client: run(client, 3600, Files("buckets/a"), Slow("buckets/b")))
    for source in ("", "buckets/a"):
        manual, _scheduled = Folder(tmp_path / source).backups()
        assert last_verified_ns(source, 0, reports) == manual.taken_ns
