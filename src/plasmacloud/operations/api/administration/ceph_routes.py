"""The route that removes a Ceph pool."""

from litestar import delete

from plasmacloud.client import Client
from plasmacloud.operations.api.administration.access import CHANGE
from plasmacloud.vmc.service.ceph_pools import remove_pool


@delete("/v1/pools/{name:str}", summary="Remove a Ceph pool", tags=["pools"], **CHANGE)
async def remove_ceph_pool(name: str, client: Client) -> dict[str, str]:
    """Remove a pool that has no VMs. Nothing is deleted in Ceph."""
    await remove_pool(client, name)
    return {"name": name}
