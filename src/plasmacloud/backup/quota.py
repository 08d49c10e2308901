"""Limits the space that a project fills with the backups that its members request.

A backup's size is known only afterwards, so a project with a quota takes one at a time, and requests are refused once
the quota is reached. Scheduled backups neither count nor are refused, so a team cannot lose its protection this way.
"""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from plasmacloud.backup.catalog.index import entries_in
from plasmacloud.backup.inventory import project_created_ns, read_names
from plasmacloud.backup.records import BY_USER, Backup
from plasmacloud.base import store_keys
from plasmacloud.base.units import format_size
from plasmacloud.client import Client, LockHeld
from plasmacloud.identity.project_limits import LIMITS, keys_of, limits_in
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.service.vms import Busy, QuotaExceeded
from plasmacloud.vmc.service.vms.reads import read_keys

_REQUESTED: Final = store_keys.BACKUP + "requested/"
"""The prefix of the keys ``PROJECT/VM``, by which the backups of deleted and renamed VMs still count."""
_TURNS: Final = store_keys.BACKUP + "quota-turns/"
_TURN_TTL_S: Final = 30
_TURN_WAIT_S: Final = 20.0


@contextlib.asynccontextmanager
async def admit_backup(
    client: Client, vm: str, backups_of: Callable[[str], Awaitable[list[Backup]]]
) -> AsyncIterator[None]:
    """Register the requested backup that the block takes. ``backups_of`` lists a VM's stored backups.

    Raises `QuotaExceeded` and `Busy`.
    """
    project = project_of(vm)
    view, prefix = await read_keys(client, *keys_of(project), prefix=False), f"{_REQUESTED}{project}/"
    async with contextlib.AsyncExitStack() as stack:
        if LIMITS + project in view and (quota := limits_in(view, project).backup_bytes) is not None:
            try:
                await stack.enter_async_context(client.lock(_TURNS + project, ttl_s=_TURN_TTL_S, timeout=_TURN_WAIT_S))
            except LockHeld:
                problem = f"the project {project} has a quota for backups, and another of its backups is running"
                raise Busy(problem, hint="try again when it has finished") from None
            names = await read_names(client, prefix)
            used = sum([it.size_bytes for name in names for it in await backups_of(name) if it.series == BY_USER])
            if used >= quota:
                amounts = f"{format_size(used)} of {format_size(quota)}"
                raise QuotaExceeded(
                    f"the project {project} has reached its quota for backups: {amounts}",
                    hint=f"a cluster administrator can run `plasma quota set {project} --backups ...`",
                )
        await client.put(prefix + vm, b"")
        yield


async def requested_bytes(client: Client, project: str) -> int:
    """Return what counts against a project's quota according to the catalogue, which needs no destination."""
    created_ns, total = await project_created_ns(client, project), 0
    for name in await read_names(client, f"{_REQUESTED}{project}/"):
        by_place = Counter[str]()
        for entry in await entries_in(client, f"vms/{name}"):
            by_place[entry.place] += entry.requested_bytes if entry.newest.is_of_project(created_ns) else 0
        total += max(by_place.values(), default=0)  # The other places hold copies.
    return total
