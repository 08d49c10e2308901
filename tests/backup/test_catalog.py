"""The cluster's destinations, the catalogue of their backups, and the plan of a restore."""

import asyncio
import functools
import json
from unittest import mock

import pytest

from plasmacloud.backup.catalog import administration, entries, index, registry
from plasmacloud.backup.catalog.registry import Destination, Destinations
from plasmacloud.backup.catalog.vm_backups import find_backups
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.encryption import make_key
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.jobs.machine_table import Machine, MachineTable
from plasmacloud.backup.jobs.model import TABLE_JOB, JobSettings, TableSettings
from plasmacloud.backup.jobs.runner import JobRunner
from plasmacloud.backup.jobs.shorter_retention import describe_lost_backups
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.services.restore_operation import Restore
from plasmacloud.backup.services.restore_plan import LATEST, RestoreRequest
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.client import Client, Txn
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.maintenance.departure import forget_directories_of
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.model.ec2_records import read_ec2_records, restoring_ec2_records
from plasmacloud.vmc.model.records import VMS, VmSpec, Volume, encode_record
from support.store import ChainFire

FIRST, SECOND = "1" * 32, "2" * 32


class Disks:
    """A source with tiny disks. It stands in for the store too, whose real backup starts processes."""

    def __init__(self, below="", identity="", excluded=()):
        self.kind, self.below = "vm" if below else "store", below
        self._head = Manifest(source=below, identity=identity, excluded=excluded)

    async def save_chunks(self, client, writer):
        volumes = {"", "data"}.difference(self._head.excluded)
        return await writer.finish(self._head, {name: StoredFile(1, await writer.add(0, b"x")) for name in volumes})

    async def try_use(self, client, reader):
        pass


class Cloud:
    def __init__(self, address, directory):
        self.address, self.directory, self.key = address, directory, directory / "key"
        make_key(self.key)
        self.nas = Destination.of("", str(directory / "nas"), self.key)
        self.offsite = Destination.of("offsite", str(directory / "offsite"), self.key)

    async def start_machine(self, name, *declared, keep=3):
        """Let a machine run its table once, and return its runner."""
        to = declared[0] if declared else Destination.of("", str(self.directory / name))
        settings = TableSettings(place=to.place, every_s=3600, named=(), keep={"last": keep})
        runner = JobRunner(self.client, None, {}, MachineTable(Machine(name), settings, to, declared))
        await runner.step()
        return runner

    async def define(self, name, uuid):
        spec = VmSpec(name=name, uuid=uuid, image="", running=False, volumes=(Volume(name="data"),))
        await self.client.put(VMS + name, encode_record(spec))

    async def back_up(self, destination, name, uuid, excluded=()):
        source = Disks(f"vms/{name}", uuid, excluded)
        place = destination.open().below(source.below)
        await take_backup(self.client, place, source, machine="n1", key=destination.read_key(), trial=True, keep=9)
        await index.rescan(self.client, destination)

    async def listed(self, vm):
        history = await find_backups(self.client, Destinations(), vm)
        return [(each.taken_as, each.destination.label) for each in history.backups]

    async def plan(self, vm, **request):
        return await Restore(
            await find_backups(self.client, Destinations(), vm), LATEST, RestoreRequest(**request)
        ).plan(self.client)

    async def findings(self):
        advice = run_checks(await gather_inputs(self.client, None))
        return {each.subject: each.says for each in advice if each.runbook == "backup-destination-unusable"}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture
def cloud(store, tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", Disks)
    return Cloud(store.address, tmp_path)


def with_first_machine(test):
    async def main(cloud):
        async with Client([cloud.address], timeout=60) as cloud.client:
            await cloud.client.delete("/plasmacloud/", prefix=True)
            cloud.first = await cloud.start_machine("n1", cloud.nas, cloud.offsite)
            await test(cloud)

    return functools.wraps(test)(lambda cloud: asyncio.run(main(cloud)))


@with_first_machine
async def test_a_shorter_retention_names_only_the_backups_of_its_job_that_it_deletes(cloud):
    async def loss(keep):
        new = job.edited(JobSettings(at="monthly", keep=keep), 0)
        return await describe_lost_backups(cloud.client, Destinations(), job, new)

    await BACKUP_JOBS.create(cloud.client, "shop", JobSettings(at="monthly", keep=9))
    job, source = await BACKUP_JOBS.request_run(cloud.client, "shop"), Disks("vms/web", FIRST)
    place, options = cloud.nas.open().below(source.below), {"machine": "n1", "key": None, "trial": True, "keep": 9}
    for series in ("job/other", *[job.series] * 4):
        await take_backup(cloud.client, place, source, series=series, **options)
    assert (await loss(4), (await loss(2)).partition(",")[0]) == ("", "2 backups of vms/web")
    (cloud.directory / "nas").rename(cloud.directory / "unmounted")
    assert "cannot count them" in await loss(4)


@with_first_machine
async def test_a_replacement_machine_continues_the_table_and_the_store_has_no_key(cloud):
    await forget_directories_of(cloud.client, "n1")
    await BACKUP_JOBS.request_run(cloud.client, TABLE_JOB)
    await cloud.start_machine("n2", keep=1)
    assert [(each.machine, each.sealed) for each in await cloud.nas.open().backups()] == [("n2", True), ("n1", True)]
    assert await cloud.findings() == {}
    assert not any(cloud.key.read_bytes()[:16] in each.value for each in await cloud.client.get("/", prefix=True))


@with_first_machine
async def test_a_machine_without_the_mount_or_the_key_backs_up_locally_and_doctor_names_it(cloud):
    nas = cloud.directory / "nas"
    unmounted = nas.rename(cloud.directory / "unmounted")
    await cloud.start_machine("n2")
    assert not nas.exists()
    unmounted.rename(nas)
    cloud.key.unlink()
    await cloud.start_machine("n3")
    make_key(cloud.key)
    await cloud.start_machine("n4")
    findings = await cloud.findings()
    for machine, problem in {"n2": "not mounted", "n3": "cannot read the key", "n4": "not the cluster's"}.items():
        assert problem in findings[machine]
        assert len(Folder(cloud.directory / machine).backups()) == 1


@with_first_machine
async def test_the_latest_edit_of_a_table_wins_over_a_restart(cloud):
    await cloud.start_machine("n2", cloud.nas, keep=30)
    await cloud.start_machine("n1", cloud.nas, cloud.offsite)
    assert [job.table.keep for job in await list_jobs(cloud.client)] == [{"last": 30}]
    await administration.delete_destination(cloud.client, cloud.nas)
    assert await list_jobs(cloud.client) == []
    assert [each.name for each in await administration.list_destinations(cloud.client)] == ["offsite"]


@with_first_machine
async def test_a_rebuilt_catalog_follows_a_vm_through_a_rename_and_its_deletion(cloud):
    await cloud.back_up(cloud.offsite, "db1", FIRST)
    await cloud.back_up(cloud.nas, "erp", FIRST)
    await cloud.back_up(cloud.nas, "db1", SECOND)
    await cloud.client.delete(entries.CATALOG, prefix=True)
    await cloud.first.step_catalog()
    assert await cloud.listed("erp") == (both := [("erp", "default"), ("db1", "offsite")])
    assert await cloud.listed("db1") == [("db1", "default"), ("db1", "offsite")], "an old name shows no later backup"
    await cloud.define("shop", FIRST)
    assert await cloud.listed("shop") == both
    sources = await administration.list_sources(cloud.client)
    assert [(it.source, it.deleted, it.backups) for it in sources] == [("vms/db1", True, 1), ("vms/shop", False, 2)]
    await cloud.define("erp", f"{FIRST[:6]}ff{FIRST[8:]}")
    assert await cloud.listed("erp") == both, "a restore may change two digits of the UUID"
    await cloud.define("db@other", FIRST)
    assert await cloud.listed("db@other") == []


@with_first_machine
async def test_a_listing_reads_nothing_of_other_vms(cloud):
    await cloud.back_up(cloud.nas, "db", FIRST)
    await cloud.back_up(cloud.nas, "db2", SECOND)
    with mock.patch.object(Folder, "backups", autospec=True, side_effect=Folder.backups) as listing:
        await cloud.listed("db")
    assert {call.args[0].path.name for call in listing.call_args_list} == {"db"}


@with_first_machine
async def test_a_restore_in_place_takes_the_newest_backup_and_keeps_its_excluded_disk(cloud):
    await cloud.define("db", FIRST)
    await cloud.back_up(cloud.nas, "db", FIRST)
    await cloud.back_up(cloud.offsite, "db", FIRST, excluded=("data",))
    plan = await cloud.plan("db", in_place=True)
    assert (plan.destination, plan.replaces, plan.keeps) == ("offsite", ["root"], ["data"])
    plan = await cloud.plan("db", in_place=True, disk="data")
    assert (plan.destination, plan.replaces, plan.keeps) == ("default", ["data"], ["root"])
    assert (await cloud.plan("db", name="copy")).creates == ["root", "data"]
    assert (await cloud.plan("db", name="copy", destination="offsite")).blank == ["data"]
    await cloud.define("db", SECOND)
    with pytest.raises(ConfigError, match="an earlier VM"):
        await cloud.plan("db", in_place=True)


@with_first_machine
async def test_an_unmounted_destination_is_neither_forgotten_nor_passed_over_for_an_older_backup(cloud):
    await cloud.back_up(cloud.nas, "db", FIRST)
    await cloud.back_up(cloud.offsite, "db", FIRST)
    (cloud.directory / "offsite").rename(cloud.directory / "unmounted")
    with pytest.raises(ConfigError, match="not mounted"):
        await index.rescan(cloud.client, cloud.offsite)
    assert await cloud.listed("db") == [("db", "offsite"), ("db", "default")]
    with pytest.raises(StorageError, match="not mounted"):
        await cloud.plan("db")


def test_a_hung_destination_gets_only_one_request(monkeypatch):
    async def main():
        destinations, hang = Destinations(), mock.Mock(side_effect=asyncio.Event().wait)
        for _ in range(2):
            with pytest.raises(StorageError, match="has not answered"):
                await destinations.with_deadline(Destination(name="", place="/nas"), hang)
        assert hang.call_count == 1

    monkeypatch.setattr(registry, "_ANSWER_S", 0)
    asyncio.run(main())


@with_first_machine
async def test_a_restore_revives_the_ec2_records_of_a_vm_but_takes_no_volume_from_another(cloud):
    client, prefix, spec = cloud.client, prefix_of("default"), VmSpec(name="db", uuid=FIRST, image="")
    for name in ("i-1", "vol-dropped", "vol-moved"):
        await client.put(prefix + name, json.dumps({"vm": FIRST}))
    saved = await read_ec2_records(client, spec)
    await client.put(prefix + "i-1", json.dumps({"vm": FIRST, "ended_s": 1}))
    await client.put(prefix + "vol-moved", json.dumps({"vm": SECOND}))
    await client.delete(prefix + "vol-dropped")
    await client.txn(Txn().then(*await restoring_ec2_records(client, spec, saved)))
    assert await read_ec2_records(client, spec) == {"i-1": {"vm": FIRST}, "vol-dropped": {"vm": FIRST}}
