"""Says which backups a job's shorter retention would delete."""

import asyncio
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from plasmacloud.backup.catalog.registry import Destination, Destinations, existing_home
from plasmacloud.backup.destinations import stored_sources
from plasmacloud.backup.jobs.model import BackupJob
from plasmacloud.backup.retention import find_prunable
from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client

_COUNT_S: Final = 20.0
_NAMED: Final = 5


def describe_expired(noun: str, expired: Sequence[tuple[str, int]]) -> str:
    """Summarize backups or snapshots, each given by its source and its time. The result is empty if there are none."""
    if not expired:
        return ""
    sources, times = sorted({source for source, _ in expired}), sorted(at_ns for _, at_ns in expired)
    named = ", ".join(sources[:_NAMED]) + (f" and {len(sources) - _NAMED} more" if len(sources) > _NAMED else "")
    first, last = (f"{datetime.fromtimestamp(at_ns // 10**9, UTC):%F %R} UTC" for at_ns in (times[0], times[-1]))
    if len(expired) == 1:
        return f"1 {noun} of {named}, taken {first}"
    return f"{len(expired)} {noun}s of {named}, taken from {first} to {last}"


async def describe_lost_backups(client: Client, known: Destinations, old: BackupJob, new: BackupJob) -> str:
    """Describe the backups that only the old retention keeps. If they cannot be listed, assume that there are some."""
    expired: list[tuple[str, int]] = []

    async def search(destination: Destination) -> None:
        home = await known.with_deadline(destination, lambda: existing_home(client, destination))
        for source in await known.with_deadline(destination, lambda: stored_sources(home)):
            backups = await known.with_deadline(destination, home.below(source).backups)
            before, after = (
                {it.name: it for it in find_prunable(backups, job.series, job.settings.retention, time.time_ns())}
                for job in (old, new)
            )
            expired.extend((source or "the store", after[name].taken_ns) for name in after.keys() - before.keys())

    if not old.finished_ns and not old.pending_ns(time.time_ns()):
        return ""
    try:
        async with asyncio.timeout(_COUNT_S):
            for destination in (await known.by_place(client)).values():  # The job may have used another one before.
                await search(destination)
    except (PlasmaError, TimeoutError) as error:
        return f"the job's backups beyond the new retention (cannot count them: {str(error) or 'timed out'})"
    return describe_expired("backup", expired)
