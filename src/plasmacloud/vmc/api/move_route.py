"""The route that moves a VM's disks to another pool."""

from typing import Annotated

from litestar import post
from litestar.params import QueryParameter

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.moving import operation
from plasmacloud.vmc.service.requests.vm_requests import VmChange

_Pool = Annotated[str, QueryParameter(name="pool", min_length=1, description="The pool to move to.")]


@post(
    "/v1/vms/{name:str}/move",
    status_code=200,
    summary="Move the disks of a stopped VM to another pool",
    responses=refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    tags=["vms"],
    opt=needs("vm.put"),
)
async def move_vm(name: str, pool: _Pool, client: Client, pools: PoolAccess) -> VmChange:
    """Copy all disks, and answer when the VM uses the copies. After an interruption, repeat the request to resume."""
    return await operation.move_vm(client, name, pool, pools.tls, say=pools.say, progress=pools.progress)
