"""Limits the space that a project fills with the backups that its members request.

A backup's size is known only afterwards, so requests are refused once the quota is reached. Scheduled backups neither
count nor are refused, so a team cannot lose its protection this way.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.backup.inventory import read_names
from plasmacloud.backup.records import BY_USER, Backup
from plasmacloud.base import store_keys
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.identity.project_limits import LIMITS, keys_of, limits_in
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.service.vms import QuotaExceeded
from plasmacloud.vmc.service.vms.reads import read_keys

_REQUESTED: Final = store_keys.BACKUP + "requested/"
"""The prefix of the keys ``PROJECT/VM``, by which the backups of deleted and renamed VMs still count."""


async def admit_backup(client: Client, vm: str, backups_of: Callable[[str], Awaitable[list[Backup]]]) -> None:
    """Register a requested backup, or raise `QuotaExceeded`. ``backups_of`` lists a VM's stored backups."""
    project = project_of(vm)
    view, prefix = await read_keys(client, *keys_of(project), prefix=False), f"{_REQUESTED}{project}/"
    if LIMITS + project in view and (quota := limits_in(view, project).backup_bytes) is not None:
        names = await read_names(client, prefix)
        used = sum([it.size_bytes for name in names for it in await backups_of(name) if it.series == BY_USER])
        if used >= quota:
            raise QuotaExceeded(
                f"the project {project} has reached its quota for backups: {format_size(used)} of {format_size(quota)}",
                hint=f"a cluster administrator can run `plasma quota set {project} --backups ...`",
            )
    await client.put(prefix + vm, b"")
