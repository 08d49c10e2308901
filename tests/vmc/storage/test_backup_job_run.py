"""A backup job is created through the API, and one of two machines runs it as a task."""

import asyncio
import json
import time

import pytest
from pool_rig import guest, replicated

from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.jobs.runner import JobRunner
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.records import RUNNERS
from plasmacloud.backup.schedule import Schedule
from plasmacloud.backup.sources import StoreSource
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.service.tasks import read_tasks
from support.cli import Cli, start_process
from support.wait import wait_until, wait_until_async

pytestmark = pytest.mark.usefixtures("long_leases")


def test_a_job_runs_once_without_its_excluded_disk(store, tmp_path, monkeypatch):
    place, address, tasks = FolderDestination(tmp_path / "nas"), f"127.0.0.1:{free_ports(1)[0]}", []
    job = Cli("backup", "job", env={"PLASMA_API": f"http://{address}"})

    async def main():
        async def wait_for_the_task(*_):
            tasks.extend(await wait_until_async(backup_tasks))

        async def backup_tasks():
            return [each.id for each in await read_tasks(pool.client) if each.kind == "backup"]

        monkeypatch.setattr(StoreSource, "try_restore", wait_for_the_task)
        async with replicated(store, tmp_path) as (pool, _), guest(pool):
            schedules = [Schedule(place=None, subjects=None, machine=name, key=None) for name in ("n1", "n2")]
            runners = [JobRunner(pool.client, each, {"nas": lambda: place}) for each in schedules]
            await runners[0].step()
            wait_until(lambda: job("list").exit_code == 0, "the API answers", explain=lambda: job("list").output)
            put = ("set", "nightly", "--at", f"{(time.gmtime().tm_hour + 12) % 24}:00", "--exclude-disk", "data")
            assert "no machine has" in job.fails(*put, "--destination", tmp_path)
            job.ok(*put, "--destination", "nas")
            job.ok("run", "nightly")
            assert job.ok("list").rstrip().endswith("no machine runs backups")
            await pool.client.put(RUNNERS + "n1")  # as `JobRunner.run` does
            await asyncio.gather(*(runner.step() for runner in runners))
            assert job.ok("list").split()[-1] == "ok"
            assert tasks == ["backup/nightly"]
            (backup,) = await place.below("vms/web").backups()
            assert (backup.proven, backup.keys) == (True, 1)
            assert "leaves out: data" in pool.cli.ok("backup", "status")
            assert await place.below("images/default").backups()
            assert "no data of the disk data" in pool.cli("backup", "restore-vm", place, "web", "--as", "copy").stderr
            task = Cli("task", env={"PLASMA_API": f"http://{address}"})
            history = json.loads(task.ok("history", "--kind", "backup", "--state", "succeeded", "-o", "json"))
            assert [each["subject"] for each in history] == ["web", "nightly"]
            assert [each["via"] for each in history] == ["api", "api"]
            (nightly,) = await list_jobs(pool.client)
            assert (await BACKUP_JOBS.origin_of_run(pool.client, nightly, nightly.requested_ns + 1)).via == "schedule"
            assert f"vms/web: took {backup.name}" in task.ok("show", history[1]["id"])
            job.ok(*put, "--destination", "nas", "--tag", "misspelled")
            job.ok("run", "nightly")
            await runners[0].step()
            assert "selected no VM" in job.ok("list")
            job.ok("delete", "nightly")
            assert "no backup job" in job.fails("run", "nightly")

    api = start_process("--endpoints", store, "vm", "serve", "--listen", address, log_path=tmp_path / "api.log")
    try:
        asyncio.run(main())
    finally:
        api.kill()
