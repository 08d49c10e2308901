"""A snapshot job takes one snapshot for each run, and its retention deletes only its own snapshots."""

import asyncio
import json
import time

import pytest
from msgspec.structs import replace
from pool_rig import guest, replicated

from plasmacloud.backup.jobs.model import Job, JobRules
from plasmacloud.backup.jobs.snapshots import SNAPSHOT_JOBS, expired_snapshots, run_due_jobs, snapshot_name
from plasmacloud.vmc.model.snapshots import Snapshot

pytestmark = pytest.mark.usefixtures("long_leases")
HOUR_NS = 3600 * 10**9
JOB = Job(name="hourly", id="0123456789abcdef", settings=JobRules(at="hourly", keep=2), created_ns=1)


def taken(hour, job=JOB, **fields):
    at = {"id": f"{hour:016x}", "uuid": "u", "disk": "d", "pool": "default", "taker": "s1", "sizes": {"": 1}}
    snapshot = Snapshot(name=snapshot_name(job, hour * HOUR_NS), holders=("s1",), created_ns=hour * HOUR_NS, **at)
    return replace(snapshot, **fields)


def test_retention_keeps_the_latest_and_daily_snapshots_and_those_of_others():
    predecessor = replace(JOB, id="fedcba9876543210")
    others = [taken(0, name="hourly-by-hand"), taken(1, predecessor), taken(2, name="undo~1")]
    own = [taken(hour) for hour in (3, 24, 25, 48, 49, 50)]
    assert expired_snapshots(JOB, others + own) == [own[3], own[1], own[0]]


@pytest.mark.parametrize("fault", [{"holders": ()}, {"bad_ranges": {"": [(0, 1)]}}, {"holders": (), "sizes": {}}])
def test_a_lost_damaged_or_unfinished_snapshot_displaces_no_intact_one(fault):
    assert expired_snapshots(JOB, [taken(1), taken(2), taken(3, **fault), taken(4, **fault)]) == []


def test_a_job_takes_and_prunes_snapshots_and_asks_before_a_shorter_retention(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (pool, _), guest(pool):

            def plasma(*words):
                return asyncio.to_thread(pool.cli, "vm", "snapshot", *words)

            async def ok(*words):
                result = await plasma(*words)
                assert result.exit_code == 0, result.output
                return result.stdout

            async def names():
                return [each["name"] for each in json.loads(await ok("list", "web", "-o", "json"))]

            async def run(ago_s, **more):
                due_ns = (now_s - ago_s) * 10**9
                job = await SNAPSHOT_JOBS.update(pool.client, "db", lambda it: replace(it, requested_ns=due_ns, **more))
                await run_due_jobs(pool.client, None)
                return snapshot_name(job, due_ns)

            now_s, at = int(time.time()), f"{(time.gmtime().tm_hour + 12) % 24}:00"
            await ok("create", "web", "db-by-hand")
            assert "a job may keep 56" in (await plasma("job", "create", "db", "--at", at, "--keep", "57")).stderr
            await ok("job", "create", "db", "--at", at, "--vm", "web", "--keep", "3")
            first, second = await run(3), await run(2)
            assert await run(2, due_ns=0) == second  # as after a crash before the run was recorded
            assert await names() == ["db-by-hand", first, second]
            assert "ok" in (await ok("job", "list")).split()

            refused = await plasma("job", "set", "db", "--keep", "1")
            assert (refused.exit_code != 0, "deletes 1 snapshot of web" in refused.stderr) == (True, True)
            await ok("job", "set", "db", "--keep", "1", "--yes")
            third = await run(1)
            await ok("job", "delete", "db")
            assert await names() == ["db-by-hand", third]
            await ok("delete", "web", third, "--yes")

    asyncio.run(main())
