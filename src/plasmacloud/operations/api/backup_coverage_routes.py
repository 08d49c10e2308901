"""The routes that say what has a recent backup, and that leave sources out of backups."""

import time
from collections.abc import Mapping

import msgspec
from litestar import Controller, get, patch

from plasmacloud.backup import gaps
from plasmacloud.backup.inventory import (
    read_coverage,
    read_image_sources,
    read_incarnations,
    read_reports,
    read_sources,
)
from plasmacloud.backup.lost_disks import unmark_lost
from plasmacloud.backup.records import EXCLUDED, EXCLUDED_SSE_C
from plasmacloud.backup.source_states import SourceCoverage, judge_sources
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import OUTCOME_UNKNOWN, STORE
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster.records import ALIVE, MachineStatus
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.control.silence import REMINDER, is_silent
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.tasks import read_recorded_tasks
from plasmacloud.vmc.service.vms.reads import read_inventory, read_keys


class BackupCoverage(msgspec.Struct, frozen=True):
    """The state of all sources. ``running`` describes the backups in progress.

    With any of the ``gaps``, such as a key without a confirmed copy, even good backups do not protect the cluster.
    """

    sources: list[SourceCoverage]
    warnings: list[str]
    running: list[str]
    gaps: list[str] = []


class Exclusion(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Sources such as ``vms/web1``, and whether backups should leave them out.

    With ``only_sse_c``, buckets are still backed up, and count as complete without their SSE-C objects. Including a
    bucket ends that too.
    """

    sources: tuple[str, ...]
    excluded: bool
    only_sse_c: bool = False


class BackupCoverageRoutes(Controller):
    """Routes for the coverage of all projects."""

    path = "/v1/backup-coverage"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List what has a recent backup", responses=refusals(STORE), opt=needs("cluster.admin"))
    async def get_coverage(self, client: Client, pools: PoolAccess) -> BackupCoverage:
        """Return each source with its newest verified backup, and the flaws of the setup."""
        warnings = [REMINDER] if await is_silent(client) else []
        running = [f"{it.id} is running: {it.says}" for it in await read_recorded_tasks(client) if it.kind == "backup"]
        coverage = await _read_coverage(client, pools.tls)
        return msgspec.structs.replace(coverage, warnings=warnings + coverage.warnings, running=running)

    @patch(
        "/",
        status_code=204,
        summary="Exclude or include sources",
        responses=refusals(OUTCOME_UNKNOWN, STORE),
        opt=needs("cluster.admin"),
    )
    async def change_exclusions(self, data: Exclusion, client: Client, pools: PoolAccess) -> None:
        """Leave sources out of backups, or undo that. During a recovery, an exclusion gives up their restore."""
        what = f"{'the SSE-C objects of ' * data.only_sse_c}{list(data.sources)}"
        current_notes().details = f"{'exclude' if data.excluded else 'include'} {what}"
        await _change_exclusions(client, pools.tls, data)


async def _change_exclusions(client: Client, tls: TlsFiles | None, change: Exclusion) -> None:
    current = await read_incarnations(client, tls) if _checked(change.sources) and change.excluded else {}
    for source in change.sources if change.excluded and change.only_sse_c else ():
        if not source.startswith("buckets/") or source not in current:
            raise ConfigError(f"{source!r} is not a bucket", hint="use a name from `plasma backup status`")
    for source in change.sources:
        if not change.excluded:
            await client.delete(EXCLUDED_SSE_C + source)
            if not change.only_sse_c:
                await client.delete(EXCLUDED + source)
        elif change.only_sse_c:
            await client.put(EXCLUDED_SSE_C + source, str(current[source].created_ns))
        else:
            await client.put(EXCLUDED + source, current[source].identity if source in current else "")
            await unmark_lost(client, source)


async def _read_sse_c_exclusions(client: Client, sources: Mapping[str, int]) -> set[str]:
    stored = {kv.key.decode(): kv.value.decode() for kv in await client.get(EXCLUDED_SSE_C, prefix=True)}
    return {name for name, created_ns in sources.items() if stored.get(EXCLUDED_SSE_C + name) == str(created_ns)}


async def _read_coverage(client: Client, tls: TlsFiles | None) -> BackupCoverage:
    inventory, coverage = await read_inventory(client), await read_coverage(client)
    statuses = [it for kv in await client.get(ALIVE, prefix=True) if (it := decode_or_none(kv, MachineStatus))]
    setup = gaps.Setup.of(await read_keys(client, *gaps.PREFIXES), statuses)
    machines = [f"machines/{name}" for name in gaps.backup_machines(statuses)]
    sources = dict.fromkeys(["", *machines, *await read_image_sources(client)], 0)
    sources |= await read_sources(client, tls, inventory)
    reports, without_sse_c = await read_reports(client, inventory), await _read_sse_c_exclusions(client, sources)
    rows = judge_sources(sources, reports, inventory, coverage, setup, time.time_ns(), without_sse_c)
    uncovered = setup.without_job([each.source for each in rows], inventory, coverage.excluded)
    warnings = ["no machine runs backups"] if not setup.destinations and not setup.machines else []
    warnings += [f"{uncovered}; run: {uncovered.command}"] if uncovered else []
    return BackupCoverage(
        rows, warnings, [], [f"{gap}; run: {gap.command}" for gap in (*setup.gaps(), *setup.failures())]
    )


def _checked(sources: tuple[str, ...]) -> tuple[str, ...]:
    for source in sources:
        kind, _, name = source.partition("/")
        if kind not in ("vms", "buckets", "metrics", "images") or not name or "*" in name:
            raise ConfigError(f"{source!r} is not a backup source", hint="use a name from `plasma backup status`")
    return sources
