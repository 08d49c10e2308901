"""The routes that delete backups."""

import contextlib
from collections.abc import Iterator
from typing import Annotated, Final

from litestar import Controller, delete
from litestar.params import QueryParameter

from plasmacloud.backup.catalog.registry import NoSuchDestination
from plasmacloud.backup.catalog.vm_backups import find_backups
from plasmacloud.backup.folder import Busy
from plasmacloud.backup.management.deletion import (
    BackupInUse,
    DeletedBackup,
    Selected,
    delete_backups,
    select_deleted_source,
)
from plasmacloud.backup.services.restore_plan import NoSuchBackup
from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.api.backup_routes import Backups
from plasmacloud.vmc.api.pool_access import PoolAccess

_DELETING: Final = needs("backup.delete", project=EVERYWHERE)
"""Backups must outlast a project's stolen credentials."""
_REFUSALS: Final = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
DryRun = Annotated[bool, QueryParameter(name="dry_run", description="Only return what would be deleted.")]


class BackupDeletionRoutes(Controller):
    """Routes that delete backups. They refuse if a backup is held or locked."""

    path = "/v1"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @delete(
        "/vms/{name:str}/backups/{backup:str}",
        status_code=200,
        summary="Delete a backup",
        responses=_REFUSALS,
        opt=_DELETING,
    )
    async def delete_backup(
        self,
        name: str,
        backup: str,
        client: Client,
        backups: Backups,
        destination: Annotated[str, QueryParameter(name="destination", description="Needed if several have it.")] = "",
    ) -> list[DeletedBackup]:
        """Delete one backup of a VM, and the chunks that no other backup uses."""
        with deletion_refusals():
            history, hint = await find_backups(client, backups, name), f"see `plasma vm backup list {name}`"
            named = [it for it in history.backups if it.backup.name == backup]
            if not (named := [it for it in named if destination in ("", it.destination.label, it.destination.id)]):
                raise NoSuchBackup(f"{name} has no backup {backup!r}", hint=hint)
            if len(named) > 1:
                raise Problem(CONFLICT, f"several destinations have {backup}", hint=f"choose a destination; {hint}")
            if (chosen := named[0]).home is None:
                raise Problem(CONFLICT, f"{backup} cannot be deleted: {chosen.error}")
            current_notes().details = f"{backup} at {chosen.destination.label}"
            selected = Selected(chosen.destination.place, chosen.home, chosen.folder, [chosen.backup])
            return await delete_backups(client, [selected])

    @delete(
        "/backup-catalog/{identity:str}",
        status_code=200,
        summary="Delete the backups of a deleted VM or bucket",
        responses=_REFUSALS,
        opt=_DELETING,
    )
    async def purge_backups(
        self, identity: str, client: Client, pools: PoolAccess, backups: Backups, dry_run: DryRun = False
    ) -> list[DeletedBackup]:
        """Delete all backups with this identity, at all destinations. Those of a successor with its name stay."""
        with deletion_refusals():
            selection = await select_deleted_source(client, pools.tls, backups, identity)
            sources = ", ".join(sorted({each.source for each in selection}))
            current_notes().details = f"{'dry run: ' * dry_run}the backups of {sources}"
            return await delete_backups(client, selection, dry_run=dry_run)


@contextlib.contextmanager
def deletion_refusals() -> Iterator[None]:
    try:
        yield
    except (NoSuchBackup, NoSuchDestination, BackupInUse, Busy) as error:
        raise Problem(NOT_FOUND if isinstance(error, NoSuchBackup) else CONFLICT, str(error), hint=error.hint) from None
