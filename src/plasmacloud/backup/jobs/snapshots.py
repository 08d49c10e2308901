"""Snapshot jobs, which take snapshots of VMs with the schedules, selectors and retention of backup jobs.

They need no destination, so the API servers run them, and a lock admits one server to each run. A snapshot's name ends
with ``@`` and its job's ID. Users cannot give such a name, so retention never counts or deletes another snapshot. The
rest of the name is the time of the run, so a repeated run takes only the missing snapshots.
"""

import contextlib
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from plasmacloud.backup.coverage import vms_with_disks
from plasmacloud.backup.jobs.model import SNAPSHOT_JOBS_PREFIX, Job, JobRules
from plasmacloud.backup.jobs.records import JobRecords, NoSuchJob
from plasmacloud.backup.jobs.runner import repeat_overlapping
from plasmacloud.backup.jobs.shorter_retention import describe_expired
from plasmacloud.backup.retention import select_kept
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import run_overlapped
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.tasks.origin import set_origin
from plasmacloud.control.silence import is_silent
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.service.snapshots.operations import MAX_SNAPSHOTS, delete_snapshot, take_snapshot
from plasmacloud.vmc.service.vms import read_inventory

_LOCKS: Final = store_keys.BACKUP + "snapshot-job-locks/"
_MOST_KEPT: Final = MAX_SNAPSHOTS - 8
"""This leaves capacity for a run's new snapshot, and for some that users take."""
_AT_ONCE: Final = 4

log = get_logger("backup")


async def _within_limit(_client: Client, rules: JobRules) -> JobRules:
    latest_and_daily = rules.keep if rules.calendar.runs_per_day == 1 else 2 * rules.keep - 1
    if (most := latest_and_daily + rules.keep_weekly + rules.keep_monthly) > _MOST_KEPT:
        raise ConfigError(
            f"this retention keeps up to {most} snapshots of each VM, and a job may keep {_MOST_KEPT}",
            hint="keep fewer, and use a backup job for a longer history",
        )
    return rules


SNAPSHOT_JOBS: Final = JobRecords(
    record=Job,
    noun="snapshot job",
    command="vm snapshot job",
    prefix=SNAPSHOT_JOBS_PREFIX,
    requesters=store_keys.BACKUP + "snapshot-job-requesters/",
    validate=_within_limit,
)


class _Taken(NamedTuple):
    name: str
    taken_ns: int


def snapshot_name(job: Job, due_ns: int) -> str:
    return f"{job.name[:30]}-{datetime.fromtimestamp(due_ns // 10**9, UTC):%Y%m%d-%H%M%S}@{job.id[:8]}"


def expired_snapshots(job: Job, oldest_first: Sequence[Snapshot]) -> list[Snapshot]:
    """Return those of a VM's snapshots that the job deletes. A lost or damaged one displaces no intact one."""
    own = [it for it in reversed(oldest_first) if it.name.endswith(f"@{job.id[:8]}") and it.sizes and not it.deleted]
    usable = [it for it in own if it.holders]
    kept = {
        each.name
        for candidates in (own, usable, [it for it in usable if not it.bad_ranges])
        for each in select_kept([_Taken(it.name, it.created_ns) for it in candidates], job.settings.retention)
    }
    return [it for it in own if it.name not in kept]


async def describe_lost_snapshots(client: Client, old: Job, new: Job) -> str:
    """Describe the snapshots that only the old retention keeps. Raises `PlasmaError`."""
    expired = []
    for spec in (vm.spec for vm in (await read_inventory(client)).vms.values() if vm.spec is not None):
        snapshots = await _read_snapshots(client, spec)
        anyway = expired_snapshots(old, snapshots)
        expired += [(spec.name, it.created_ns) for it in expired_snapshots(new, snapshots) if it not in anyway]
    return describe_expired("snapshot", expired)


async def run_snapshot_jobs(client: Client, tls: TlsFiles | None) -> None:
    """Run the jobs that become due, until cancelled."""
    await repeat_overlapping("running snapshot jobs", lambda: run_due_jobs(client, tls))


async def run_due_jobs(client: Client, tls: TlsFiles | None) -> None:
    """Run the jobs that are due, unless another server is running them. Raises `PlasmaError`."""
    for job_id in await _pending(client):
        with contextlib.suppress(LockHeld, NoSuchJob):
            async with client.lock(_LOCKS + job_id, ttl_s=60, timeout=1.0) as turn:
                if pending := (await _pending(client)).get(job_id):  # Another server may have just finished it.
                    await turn.during(_run(client, tls, *pending))


async def _pending(client: Client) -> dict[str, tuple[Job, int]]:
    jobs = await SNAPSHOT_JOBS.read_all(client)
    pending = {job.id: (job, due_ns) for job in jobs if (due_ns := job.pending_ns(time.time_ns()))}
    return {} if pending and await is_silent(client) else pending


async def _run(client: Client, tls: TlsFiles | None, job: Job, due_ns: int) -> None:
    set_origin(await SNAPSHOT_JOBS.origin_of_run(client, job, due_ns))
    inventory, name, problems = await read_inventory(client), snapshot_name(job, due_ns), []
    specs = [it for vm in vms_with_disks(inventory) if (it := inventory.vms[vm].spec) and job.settings.selects(it)]

    async def take_and_prune(spec: VmSpec) -> None:
        try:
            await prune(spec)  # A shorter retention may free the quota that the new snapshot needs.
            snapshots = await _read_snapshots(client, spec)
            if not any(it.name == name and it.sizes and not it.deleted for it in snapshots):
                if any(it.name == name and not it.deleted for it in snapshots):  # An interrupted run has left it.
                    await delete_snapshot(client, spec.name, name)
                await take_snapshot(client, spec.name, name, tls, description=f"taken by the job {job.name}")
                await prune(spec)
        except PlasmaError as error:
            log.error("scheduled snapshot failed; it will be retried", job=job.name, vm=spec.name, reason=str(error))
            problems.append(f"{spec.name}: {error}")

    async def prune(spec: VmSpec) -> None:
        for current in await SNAPSHOT_JOBS.read_all(client):  # The job may have been changed or deleted meanwhile.
            if current.id == job.id:
                for snapshot in expired_snapshots(current, await _read_snapshots(client, spec)):
                    await delete_snapshot(client, spec.name, snapshot.name)

    await run_overlapped(map(take_and_prune, specs), _AT_ONCE)
    await SNAPSHOT_JOBS.finish_run(client, job, due_ns, problem="; ".join(problems[:3]), selected_nothing=not specs)


async def _read_snapshots(client: Client, spec: VmSpec) -> list[Snapshot]:
    return decode_snapshots(await client.get(f"{SNAPSHOTS}{spec.uuid}/", prefix=True))
