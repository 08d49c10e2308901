"""The routes for storage pools and their replicas."""

from typing import Annotated, Any

from litestar import get, patch, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.confirmation import Yes
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution
from plasmacloud.vmc.model.pool_settings import SharedSettings
from plasmacloud.vmc.model.scrubs import ScrubRequest
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.adoption import adopt_disk, list_orphans
from plasmacloud.vmc.service.bad_blocks import ask_primary
from plasmacloud.vmc.service.image_sharing import read_catalog
from plasmacloud.vmc.service.pool_settings import PoolPatch, change_pool
from plasmacloud.vmc.service.promotion import promote_replica
from plasmacloud.vmc.service.requests import pool_requests
from plasmacloud.vmc.service.requests.pool_requests import (
    AdoptionRequest,
    DriveDrain,
    OrphanedDisk,
    PromotionAnswer,
    PromotionRequest,
    RebalancePlan,
)
from plasmacloud.vmc.service.visibility import visible_pool
from plasmacloud.vmc.service.vms import read_inventory

_REFUSALS = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
_ACTION: dict[str, Any] = {"status_code": 200, "responses": _REFUSALS, "tags": ["pools"]}
_DryRun = Annotated[bool, QueryParameter(name="dry_run", description="Only report which replicas would move.")]
_Cancel = Annotated[bool, QueryParameter(name="cancel", description="Stop the running scrub instead.")]


@get("/v1/pools", summary="List online pools", responses=refusals(STORE), opt=lists("vm.read"), tags=["pools"])
async def list_pools(client: Client, scope: Scope) -> list[PoolRecord]:
    """Return the pools that have a running server, with the images that the caller may see."""
    catalog = await read_catalog(client)
    return [visible_pool(pool, actor_of(scope), catalog) for pool in (await read_inventory(client)).pools.values()]


@patch("/v1/pools/{name:str}", summary="Change a pool", opt=needs("cluster.admin"), **_ACTION)
async def patch_pool(name: str, data: PoolPatch, client: Client, yes: Yes = False) -> SharedSettings:
    """Change the given settings of a built-in pool. Existing disks follow a new number of replicas."""
    return await change_pool(client, name, data, yes=yes)


@post("/v1/pools/{name:str}/scrub", summary="Scrub a pool", opt=needs("cluster.change"), **_ACTION)
async def scrub_pool(name: str, client: Client, cancel: _Cancel = False) -> ScrubRequest:
    """Ask the pool's servers to verify all disks, snapshots and images, and to repair damage from other copies."""
    return await pool_requests.scrub_pool(client, name, cancel=cancel)


@post("/v1/pools/{name:str}/rebalance", summary="Rebalance a pool", opt=needs("cluster.change"), **_ACTION)
async def rebalance_pool(name: str, client: Client, dry_run: _DryRun = False) -> RebalancePlan:
    """Start moving replicas so that each server holds a share that matches its capacity."""
    current_notes().dry_run = dry_run
    return await pool_requests.rebalance_pool(client, name, dry_run=dry_run)


@post(
    "/v1/vms/{name:str}/promote-replica",
    summary="Continue from an outdated replica",
    opt=needs("cluster.change"),
    **_ACTION,
)
async def promote_vm_replica(name: str, data: PromotionRequest, client: Client) -> PromotionAnswer:
    """Make an outdated replica the primary, after all current ones were lost. Later writes are permanently lost."""
    current_notes().dry_run = not data.accept_data_loss
    return PromotionAnswer(await promote_replica(client, name, data.server, dry_run=not data.accept_data_loss))


@get(
    "/v1/vms/{name:str}/bad-blocks",
    summary="List a VM's bad blocks",
    responses=_REFUSALS,
    opt=needs("cluster.read"),
    tags=["pools"],
)
async def list_bad_blocks(name: str, client: Client, pools: PoolAccess) -> BadBlocks:
    """Return the bad and the doubtful blocks that reads and scrubs have found in a VM's disks."""
    return await ask_primary(client, name, pools.tls)


@post("/v1/vms/{name:str}/bad-blocks", summary="Resolve a VM's bad blocks", opt=needs("cluster.change"), **_ACTION)
async def resolve_bad_blocks(name: str, data: Resolution, client: Client, pools: PoolAccess) -> BadBlocks:
    """Overwrite bad blocks on all replicas with zeros or with one replica's version, and return those that remain."""
    current_notes().details = f"{data.action} {data.server}".strip()
    return await ask_primary(client, name, pools.tls, data)


@get(
    "/v1/orphaned-disks",
    summary="List disks that the store does not know",
    responses=refusals(STORE),
    opt=needs("cluster.change"),
    tags=["pools"],
)
async def list_orphaned_disks(client: Client) -> list[OrphanedDisk]:
    """Return the disks of all projects whose VMs can be adopted after a restore of the store."""
    return await list_orphans(client)


@post("/v1/orphaned-disks/adopt", summary="Recreate the VM of an orphaned disk", opt=needs("cluster.change"), **_ACTION)
async def adopt_orphaned_disk(data: AdoptionRequest, client: Client) -> OrphanedDisk:
    """Create a stopped VM from the definition that the disk's replicas keep."""
    current_notes().details = f"disk {data.disk}"
    return await adopt_disk(client, data.disk, data.name)


@post("/v1/drives/drain", summary="Drain or undrain a drive", opt=needs("cluster.change"), **_ACTION)
async def drain_drive(data: DriveDrain, client: Client) -> DriveDrain:
    """Start to move all volumes off a drive of a storage server. If ``draining`` is false, use the drive again."""
    current_notes().details = f"{'drain' if data.draining else 'undrain'} {data.path} on {data.server}"
    return await pool_requests.drain_drive(client, data)
