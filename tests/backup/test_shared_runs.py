"""Machines share the VMs of a job, within the destination's limit, and no VM waits for a large one."""

import asyncio
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from memory_s3 import MemoryS3

from plasmacloud.backup import schedule
from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.jobs import runner, sharing
from plasmacloud.backup.jobs.model import REPORTER, JobSettings
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.records import read_report
from plasmacloud.base.errors import StorageError
from support.memory_store import MemoryClient, asynchronous
from support.wait import wait_until_async

HOLDERS = {"a": "n1", "b": "n1", "c": "n2", "d": "n2"}


class Held:
    """A source whose backup lasts until it is released."""

    def __init__(self, name=""):
        self.kind, self.below = ("vm", f"vms/{name}") if name else ("store", "")
        self.released, self.attempts, self.fails_once = asyncio.Event(), 0, False

    async def save_chunks(self, client, writer):
        self.attempts += 1
        if self.below:
            await self.released.wait()
        if self.fails_once and self.attempts == 1:
            raise StorageError("injected")
        return await writer.finish(Manifest(source=self.below), {})

    async def try_use(self, client, reader):
        pass


@pytest.fixture
def vms(monkeypatch):
    sources = {name: Held(name) for name in HOLDERS}
    inventory = SimpleNamespace(
        vms={name: SimpleNamespace(spec=SimpleNamespace(disk=name)) for name in HOLDERS},
        disk_hosts={name: (host,) for name, host in HOLDERS.items()},
        replicas=SimpleNamespace(copies={}),
    )
    monkeypatch.setattr(schedule, "read_inventory", mock.AsyncMock(return_value=inventory))
    monkeypatch.setattr(schedule, "StoreSource", Held)
    monkeypatch.setattr(schedule, "_BUSY_PAUSE_S", 0.05)
    monkeypatch.setattr(runner, "DEFAULT_PARALLEL", 3)
    monkeypatch.setattr(runner.JobRunner, "_select", mock.AsyncMock(return_value=[*sources.values()][::-1]))
    for name in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(name, lambda _: None)
    return sources


@asynchronous
async def test_a_table_that_finds_nothing_due_sends_no_request_to_s3(monkeypatch, vms):
    async def run(since_ns):
        s3.requests, job = 0, schedule.JobRun("server.toml", "schedule", since_ns)
        subjects = mock.AsyncMock(return_value=[vms["a"]])
        table = schedule.Schedule(place=lambda: s3.top, subjects=subjects, machine="n1", key=bytes(32), job=job)
        assert not await table.take_due(client, lambda _place, source, _backup: taken.append(source.below))
        return s3.requests

    s3, client, taken = MemoryS3(monkeypatch), MemoryClient(), []
    monkeypatch.setattr(schedule._Run, "identity_of", lambda *_: "")
    vms["a"].released.set()
    assert await run(1) > 0
    assert (await run(1), taken) == (0, ["", "vms/a"])
    assert set((await read_report(client, REPORTER + "server.toml")).others) == {"vms/a"}
    await run(time.time_ns())
    assert len(taken) == 4


async def requested_job(folder):
    client, place = MemoryClient(), FolderDestination(folder)
    schedules = [schedule.Schedule(place=None, subjects=None, machine=name, key=None) for name in ("n1", "n2")]
    runners = [runner.JobRunner(client, each, {"": lambda: place}) for each in schedules]
    for each in runners:
        await each.step()
    await BACKUP_JOBS.put(client, "job", JobSettings(at="monthly"))
    await BACKUP_JOBS.request_run(client, "job")
    return client, place, runners


@pytest.mark.parametrize("fails", [False, True])
@asynchronous
async def test_each_machine_backs_up_its_own_replicas_and_the_first_one_makes_up_for_failures(vms, tmp_path, fails):
    async def all_are_queued():
        return (await client.get(sharing._TURNS, prefix=True)).count == 4 and vms["c"].attempts + vms["d"].attempts

    client, place, (first, second) = await requested_job(tmp_path)
    vms["d"].fails_once = fails
    run = asyncio.create_task(first.step())
    await wait_until_async(lambda: vms["a"].attempts and vms["b"].attempts)
    share = asyncio.create_task(second.step_invitations())
    await wait_until_async(all_are_queued)
    await asyncio.wait([share], timeout=0.2)
    assert sum(each.attempts for each in vms.values()) == 3
    for each in vms.values():
        each.released.set()
    await asyncio.gather(run, share)
    backups = [backup for each in vms.values() for backup in await place.below(each.below).backups()]
    assert [each.machine for each in backups] == ["n1", "n1", "n2", "n1" if fails else "n2"]
    assert {each.run_ns for each in backups} == {(await place.backups())[0].run_ns}
    report = await read_report(client, "job/job")
    assert (report.problem, sorted(report.others.values())) == ("", sorted(each.taken_ns for each in backups))


@asynchronous
async def test_a_large_vm_delays_neither_the_others_nor_their_next_run(vms, tmp_path):
    client, _, (first, _) = await requested_job(tmp_path)
    for name in "acd":
        vms[name].released.set()
    earlier = asyncio.create_task(first.step())
    await wait_until_async(lambda: [each.attempts for each in vms.values()] == [1, 1, 1, 1])
    requested = await BACKUP_JOBS.request_run(client, "job")
    later = asyncio.create_task(first.step())
    await wait_until_async(lambda: [each.attempts for each in vms.values()] == [2, 1, 2, 2])
    vms["b"].released.set()
    await asyncio.gather(earlier, later)
    assert [(job.due_ns, job.problem) for job in await list_jobs(client)] == [(requested.requested_ns, "")]
