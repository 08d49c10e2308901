"""The route that creates a VM together with the data of its disks."""

from typing import Annotated, Any

from litestar import Request, put
from litestar.params import QueryParameter

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.image_routes import StreamedOperation, streamed_body
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.importing import transfer
from plasmacloud.vmc.service.requests.vm_requests import ImportResult

_DryRun = Annotated[bool, QueryParameter(name="dry_run", description="Only check the settings.")]


@put(
    "/v1/vms/{name:str}/import",
    status_code=200,
    summary="Import a VM with its disks",
    responses=refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    tags=["vms"],
    opt=needs("vm.put"),
    request_max_body_size=None,
    operation_class=StreamedOperation,
)
async def import_vm(
    request: Request[Any, Any, Any], name: str, client: Client, pools: PoolAccess, dry_run: _DryRun = False
) -> ImportResult:
    """Create a stopped VM from the stream that `plasma vm import` sends. A broken upload leaves nothing behind.

    The caller also needs the permission ``image.put``, because the request brings a disk image into the cluster.
    To adopt RBD images, which belong to no project, the caller needs ``cluster.change``.
    """
    require(request.scope, "image.put", name)
    return await transfer.import_vm(
        client,
        name,
        streamed_body(request),
        pools.tls,
        dry_run=dry_run,
        authorize_adoption=lambda: require(request.scope, "cluster.change", name),
    )
