"""The ``/v1/trash`` routes. An entry has the permissions of the name that its VM had."""

from typing import Annotated

from litestar import Controller, delete, get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, require, require_no_gain
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.vmc.api.bodies import ProjectFilter
from plasmacloud.vmc.service import trash
from plasmacloud.vmc.service.trash import RestoredEntry, TrashEntry
from plasmacloud.vmc.service.visibility import in_project, sees_vm

NewName = Annotated[str, QueryParameter(name="as", description="Another name for the VM or the disk.")]
_REFUSALS = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class TrashRoutes(Controller):
    """Routes for deleted VMs and disks."""

    path = "/v1/trash"
    tags = ["vms"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List deleted VMs and disks", responses=refusals(STORE), opt=lists("vm.read"))
    async def list_trash(self, client: Client, scope: Scope, project: ProjectFilter = "") -> list[TrashEntry]:
        """Return the entries that the caller may read, oldest first."""
        return [found.entry for found in await _read_visible(client, scope) if in_project(found.entry.vm, project)]

    @post(
        "/{entry:str}/restore",
        status_code=200,
        summary="Restore a deleted VM or disk",
        responses=_REFUSALS,
        opt=lists("vm.put"),
    )
    async def restore_from_trash(self, entry: str, client: Client, scope: Scope, new: NewName = "") -> RestoredEntry:
        """Bring back a stopped VM with its settings and snapshots, or a detached disk.

        Another name for a VM needs the same permissions as a rename.
        """
        found = await _find(client, scope, entry)
        vm = found.entry.vm
        require(scope, "vm.put", vm)
        if found.entry.kind == "vm" and (renamed := qualify(new, project_of(vm))) not in ("", vm):
            require(scope, "vm.delete", vm)
            require(scope, "vm.put", renamed)
            require_no_gain(scope, vm, renamed)
        return await trash.restore(client, found, new)

    @delete("/{entry:str}", summary="Permanently delete a trash entry", responses=_REFUSALS, opt=lists("vm.delete"))
    async def purge_from_trash(self, entry: str, client: Client, scope: Scope) -> None:
        """Delete the entry's data now. The pool frees the space in the background."""
        found = await _find(client, scope, entry)
        require(scope, "vm.delete", found.entry.vm)
        await trash.purge(client, found)


async def _read_visible(client: Client, scope: Scope) -> list[trash.Found]:
    actor = actor_of(scope)
    entries = await trash.read_trash(client, with_deleted_projects=actor.may_in("cluster.admin", EVERYWHERE))
    return [found for found in entries if sees_vm(actor, found.entry.vm)]


async def _find(client: Client, scope: Scope, entry_id: str) -> trash.Found:
    for found in await _read_visible(client, scope):
        if found.entry.id == entry_id:
            return found
    raise trash.NotInTrash(entry_id)
