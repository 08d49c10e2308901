"""The routes that tell what guests use, and what they wait for."""

from typing import Annotated

from litestar import get
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import NOT_FOUND, STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.model.drive_load import LONGEST_PERIOD_S
from plasmacloud.vmc.service.slowness import collection
from plasmacloud.vmc.service.slowness.evidence import Diagnosis
from plasmacloud.vmc.service.slowness.rates import PERIOD_S, SHORTEST_PERIOD_S, VmUsage

_Seconds = Annotated[
    float,
    QueryParameter(name="seconds", ge=SHORTEST_PERIOD_S, le=LONGEST_PERIOD_S, description="How far to look back."),
]


@get(
    "/v1/vms/{name:str}/why-slow",
    summary="Explain why a VM is slow",
    responses=refusals(NOT_FOUND, STORE),
    tags=["vms"],
    opt=needs("vm.read"),
)
async def why_slow(
    name: str, client: Client, pools: PoolAccess, scope: Scope, seconds: _Seconds = PERIOD_S
) -> Diagnosis:
    """Return what the guest has waited for, who used that resource, and the command that helps.

    The answer names only the VMs that the caller may read.
    """
    return await collection.why_slow(client, name, seconds, pools.tls, actor_of(scope))


@get("/v1/vm-usage", summary="List the usage of VMs", responses=refusals(STORE), tags=["vms"], opt=lists("vm.read"))
async def list_usage(client: Client, pools: PoolAccess, scope: Scope) -> dict[str, VmUsage]:
    """Return the usage and the waits of the last 30 seconds, by the full name of each VM that has a host."""
    return await collection.usage_of_vms(client, pools.tls, actor_of(scope))
