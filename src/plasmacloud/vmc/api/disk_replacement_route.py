"""The route that replaces the content of a disk."""

import msgspec
from litestar import post
from litestar.types import Scope

from plasmacloud.base.problems import CANNOT_UNDO, CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.snapshots import replacement


class DiskReplacement(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The disk whose data is copied. A plain ``from_vm`` is in the project of the VM that changes."""

    from_vm: str
    from_disk: str
    no_undo: bool = False


class ReplacedDisk(msgspec.Struct, frozen=True, kw_only=True):
    """A disk whose content was replaced. The ``remarks`` name the snapshot that can undo that."""

    vm: str
    disk: str
    remarks: list[str]


@post(
    "/v1/vms/{name:str}/disks/{disk:str}/replace",
    status_code=200,
    summary="Replace the content of a disk",
    responses=refusals(NOT_FOUND, CONFLICT, CANNOT_UNDO, OUTCOME_UNKNOWN, STORE),
    opt=needs("vm.rollback"),
    tags=["vms"],
)
async def replace_disk(
    name: str, disk: str, data: DiskReplacement, client: Client, pools: PoolAccess, scope: Scope
) -> ReplacedDisk:
    """Overwrite a stopped VM's disk with a copy of another. Its current state is kept in a snapshot for a day."""
    source, remarks = qualify(data.from_vm, project_of(name)), list[str]()
    require(scope, "vm.export", source)  # The copy shows all of its data, possibly to other users.
    await replacement.replace_disk(
        client,
        name,
        disk,
        source,
        data.from_disk,
        pools.tls,
        undo=not data.no_undo,
        say=remarks.append,
        progress=pools.progress,
    )
    return ReplacedDisk(vm=name, disk=disk, remarks=remarks)
