"""A job without filters protects the whole cluster, the status says when it does not, and no backup leaks a key."""

import asyncio
import shutil
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.backup import selection
from plasmacloud.backup.catalog.addition import KeyCopy, NewDestination, add_destination, confirm_key_copy
from plasmacloud.backup.catalog.administration import find_destination, list_destinations
from plasmacloud.backup.catalog.index import rescan
from plasmacloud.backup.catalog.registry import SECRETS, Destination, Destinations
from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.cleartext import Cleartext
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.gaps import Setup, read_setup
from plasmacloud.backup.jobs.machine_table import Machine, MachineTable
from plasmacloud.backup.jobs.model import JobSettings, TableSettings
from plasmacloud.backup.jobs.runner import JobRunner
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.records import MachineAccess
from plasmacloud.backup.schedule import log_backup
from plasmacloud.backup.services.machines import MachineSource
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import RequestRefused, StatusCode
from plasmacloud.operations.api.backup_coverage_routes import _read_coverage
from plasmacloud.vmc.model.records import IMAGE_SERVERS
from support.memory_store import MemoryClient, asynchronous

KEY = "5a" * 32


class Empty:
    """Stands in for a pool's images, whose real backups need servers."""

    def __init__(self, pool, _tls):
        self.kind, self.below = "images", f"images/{pool}"

    async def save_chunks(self, client, writer):
        return await writer.finish(Manifest(source=self.below), {})

    async def try_use(self, client, reader):
        pass


class Store:
    kind, below = "store", ""

    def __init__(self, warning=""):
        self.warning = warning

    def without_secrets(self):
        return Store("redacted")

    async def save(self, client, file):
        return {"warning": self.warning}

    async def try_restore(self, backup, file):
        pass


class Cloud:
    def __init__(self, directory):
        self.client, self.directory, self.nas = MemoryClient(), directory, directory / "nas"

    def machine(self, name, to=None):
        """Return the runner of a machine whose [backup] table is empty, or names the destination ``to``."""
        config, local = self.directory / name / "server.toml", Destination.of("", str(self.directory / name / "backup"))
        config.parent.mkdir(exist_ok=True)
        config.write_text(f'name = "{name}"')
        machine = Machine(name, files=lambda: MachineSource(name, config, None), local_place=local.place)
        table = TableSettings(place=(to or local).place, every_s=6 * 3600, named=None if to else ())
        return JobRunner(
            self.client,
            mock.Mock(machine=name, tls=None),
            {},
            MachineTable(machine, table, to or local, [to] if to else []),
        )

    async def add_destination(self, name="default"):
        place = self.nas if name == "default" else self.directory / name
        await add_destination(self.client, Destinations(), name, NewDestination(place=str(place), key=KEY))
        return await find_destination(self.client, name)

    async def run_job(self, *machines, **filters):
        await self.client.put(IMAGE_SERVERS + "ssd/s1", "{}")
        await BACKUP_JOBS.put(self.client, "nightly", JobSettings(at="monthly", **filters))
        await BACKUP_JOBS.request_run(self.client, "nightly")
        for name in machines:
            await self.machine(name).step()

    async def run_by_hand(self, cleartext):
        to = Destination.of("", str(self.nas))
        schedule = Machine("n1").schedule(TableSettings(place=to.place), to)
        return [str(each) for each in await replace(schedule, cleartext=cleartext).take_due(self.client, log_backup)]

    async def status(self):
        return await _read_coverage(self.client, None)

    def saved(self):
        return sorted({str(file.parent.relative_to(self.nas)) for file in self.nas.rglob("*.backup")})


@pytest.fixture
def cloud(tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", Store)
    monkeypatch.setattr(selection, "ImageSource", Empty)
    for name in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(name, lambda _: None)
    return Cloud(tmp_path)


@asynchronous
async def test_a_destination_a_confirmed_key_and_a_job_protect_everything(cloud):
    destination = await cloud.add_destination()
    await cloud.run_job("n1", "n2")
    assert cloud.saved() == [".", "images/ssd", "machines/n1", "machines/n2"]
    status = await cloud.status()
    assert {(each.state, *each.jobs) for each in status.sources} == {("ok", "nightly")}
    assert ["confirm-key default" in each for each in status.gaps] == [True]
    with pytest.raises(ConfigError, match="not the key"):
        await confirm_key_copy(cloud.client, destination, KeyCopy(key="00" * 32))
    with pytest.raises(ConfigError, match="own key file"):
        await confirm_key_copy(cloud.client, replace(destination, key_file="/k"), KeyCopy(key=KEY, file="/k"))
    await confirm_key_copy(cloud.client, destination, KeyCopy(key=KEY))
    assert ((await cloud.status()).gaps, (await cloud.status()).warnings) == ([], [])


@asynchronous
async def test_the_status_lists_what_a_filtered_job_leaves_out(cloud):
    await cloud.add_destination()
    await cloud.run_job("n1", tags=("prod",))
    status = await cloud.status()
    assert [(it.source, it.state) for it in status.sources] == [("store", "ok"), ("images/ssd", "no recent backup")]
    assert status.warnings[0].startswith("no backup job covers images/ssd")


@asynchronous
async def test_removed_backups_no_longer_count_after_a_rescan(cloud):
    destination = await cloud.add_destination()
    await cloud.run_job("n1")
    shutil.rmtree(cloud.nas / "images")
    await rescan(cloud.client, destination)
    assert [(it.state, it.verified_ns) for it in (await cloud.status()).sources][1] == ("no recent backup", 0)


@asynchronous
async def test_the_status_says_when_no_machine_can_run_a_job(cloud):
    destination = await cloud.add_destination()
    await cloud.run_job()
    assert (await cloud.status()).gaps[0].startswith("no machine runs backups")
    unmounted = MachineAccess(machine="n1", problems={destination.place: "not mounted"})
    (gap,) = Setup(await list_jobs(cloud.client), [destination], [unmounted]).gaps()
    assert str(gap).startswith("no machine can run the backup job nightly")


@asynchronous
async def test_a_failed_run_shows_in_its_destination_and_sources_until_one_succeeds(cloud):
    await cloud.add_destination()
    await cloud.run_job("n1")
    (before,) = await list_destinations(cloud.client)
    assert (before.failed_jobs, before.machines, before.used_bytes > 0) == ((), {"n1": ""}, True)
    with mock.patch("plasmacloud.backup.schedule.claim_home", side_effect=ConfigError("read-only")):
        await cloud.run_job("n1")
    status = await cloud.status()
    assert {(each.state, each.error) for each in status.sources} == {("failing", "read-only")}
    assert status.gaps[-1].startswith("the backup job nightly has failed: read-only")
    assert (await list_destinations(cloud.client))[0].failed_jobs == ("nightly",)
    await cloud.run_job("n1")
    assert {each.state for each in (await cloud.status()).sources} == {"ok"}


@asynchronous
async def test_a_scheduler_that_has_stopped_reaches_no_destination_and_runs_no_job(cloud):
    async def state():
        setup, (destination,) = await read_setup(cloud.client), await list_destinations(cloud.client)
        return setup.obstacle(setup.jobs[0]), destination.machines

    await cloud.add_destination()
    await cloud.run_job()
    scheduler = asyncio.create_task(cloud.machine("n1").run())
    async with asyncio.timeout(60):
        while await state() != ("", {"n1": ""}):
            await asyncio.sleep(0.01)
    await cancel_all(scheduler)
    assert await state() == ("no machine runs backups", {})


@asynchronous
async def test_a_table_declares_a_job_that_is_run_once_and_to_which_each_machine_adds_its_files(cloud):
    (key := cloud.directory / "key").write_text(KEY)
    for machine in (cloud.machine("n1", Destination.of("", str(cloud.nas), key)), cloud.machine("n2")) * 2:
        await machine.step()
    assert cloud.saved() == [".", "machines/n1", "machines/n2"]
    assert [each.series for each in Folder(cloud.nas).backups()] == ["schedule"]
    assert not (cloud.directory / "n2/backup").exists()


@asynchronous
async def test_a_store_that_is_too_full_for_a_lock_is_still_backed_up(cloud):
    cloud.client.lock = mock.Mock(side_effect=RequestRefused("full", code=StatusCode.RESOURCE_EXHAUSTED, reason=""))
    await cloud.machine("n1").step()
    assert len(Folder(cloud.directory / "n1/backup").backups()) == 1


@asynchronous
async def test_a_new_unencrypted_destination_needs_consent(cloud):
    assert "has no encryption key" in (await cloud.run_by_hand(Cleartext.UNDECIDED))[0]
    assert cloud.saved() == []
    for cleartext in (Cleartext.ACCEPTED, Cleartext.UNDECIDED):
        assert await cloud.run_by_hand(cleartext) == []
    assert [each.warning for each in Folder(cloud.nas).backups()] == ["redacted"] * 2


@asynchronous
async def test_an_existing_unencrypted_schedule_keeps_running_without_the_secrets(cloud):
    await cloud.run_by_hand(Cleartext.LOCAL)  # This leaves what an earlier release did.
    await cloud.add_destination("offsite")
    await cloud.machine("n1", Destination.of("", str(cloud.nas))).step()
    assert [each.warning for each in Folder(cloud.nas).backups()] == ["redacted", ""]
    assert [each.warning for each in Folder(cloud.directory / "n1/backup").backups()] == [""], "a complete one"
    assert "is not encrypted" in (await cloud.status()).gaps[-1]


@asynchronous
async def test_a_destination_whose_key_a_restore_has_lost_says_so_and_takes_the_key_again(cloud):
    await cloud.client.delete(SECRETS + (await cloud.add_destination()).id)
    with pytest.raises(ConfigError, match="lacks the key of the backup destination default"):
        (await find_destination(cloud.client, "default")).read_key()
    assert (await cloud.add_destination()).read_key().hex() == KEY
