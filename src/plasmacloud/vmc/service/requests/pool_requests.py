"""Requests to rebalance or scrub a pool, to drain a drive, to promote a replica and to adopt a disk."""

import secrets
from pathlib import PurePath
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.common.tasks.records import new_task
from plasmacloud.vmc.model.drives import drain_key
from plasmacloud.vmc.model.replica_status import ReplicaMove, read_replica_status
from plasmacloud.vmc.model.scrubs import SCRUB_REQUESTS, ScrubRequest
from plasmacloud.vmc.service.pool_capacity import start_rebalance
from plasmacloud.vmc.service.vms import NoSuchPool, VmError
from plasmacloud.vmc.service.vms.checks import check_pool_supports
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import plan_rebalance, read_placement
from plasmacloud.vmc.tasks.goals import DriveDrainGoal, ScrubGoal, record_request

if TYPE_CHECKING:
    from plasmacloud.client import Client


class RebalancePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas that a rebalance moves, by disk. ``already_running`` means that an earlier request planned them."""

    moves: dict[str, ReplicaMove]
    already_running: bool


class PromotionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to continue from an outdated replica. Without ``accept_data_loss``, it is only checked."""

    server: str = ""
    accept_data_loss: bool = False


class PromotionAnswer(msgspec.Struct, frozen=True):
    """The storage server whose replica is, or would be, the new primary."""

    server: str


class OrphanedDisk(msgspec.Struct, frozen=True, kw_only=True):
    """A disk that the store has no record of, with the name of its VM and the online servers that have a replica."""

    disk: str
    vm: str
    pool: str
    size_bytes: int
    servers: tuple[str, ...]
    warnings: tuple[str, ...] = ()  # about its adoption


class AdoptionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to recreate the VM of an orphaned disk. Without ``name``, the VM gets its last name."""

    disk: str
    name: str = ""


class DriveDrain(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to empty the drive at ``path``, or to use it again. ``server`` names a storage server or its host."""

    server: str
    path: str
    draining: bool = True


async def drain_drive(client: "Client", request: DriveDrain) -> DriveDrain:
    """Store the request, and return it with the name and the path that the server uses. Raises `VmError`."""
    online, path = (await read_replica_status(client)).servers.values(), str(PurePath(request.path))
    servers = [server for server in online if request.server in (server.name, server.host or server.name)]
    if not servers:
        raise NoSuchPool(f"no storage server {request.server!r} is online", hint="see `plasma pool drive list`")
    owners = {drive.path: server.name for server in servers for drive in server.drives}
    if not owners:
        raise VmError(f"{request.server} has only one drive", hint="to empty it, run `plasma host drain`")
    if path not in owners:
        raise NoSuchPool(f"{request.server} has no drive {path!r}", hint=f"its drives: {', '.join(owners)}")
    if request.draining:
        await client.put(drain_key(owners[path], path), b"")
        task = new_task("drain-drive", next(each.pool for each in servers if each.name == owners[path]), "pool")
        await record_request(client, task, DriveDrainGoal(owners[path], path), f"draining {path} on {owners[path]}")
    else:
        await client.delete(drain_key(owners[path], path))
    return DriveDrain(server=owners[path], path=path, draining=request.draining)


async def scrub_pool(client: "Client", pool: str, *, cancel: bool = False) -> ScrubRequest:
    """Ask a pool's servers to start a scrub unless they are running one, or to cancel it. Raises `VmError`."""
    await check_pool_supports(client, pool, "scrub")
    servers = (await read_replica_status(client)).active(pool).values()
    if not servers:
        raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint="see `plasma pool list`")
    if all(server.scrub is None for server in servers):
        raise VmError(f"the servers of the pool {pool!r} run a release without scrubs", hint="upgrade them first")
    request = ScrubRequest(id=secrets.token_hex(8), cancel=cancel)
    await client.put(SCRUB_REQUESTS + pool, msgspec.json.encode(request))
    if not cancel:
        goal = ScrubGoal(tuple(server.name for server in servers if server.scrub is not None), request.id)
        await record_request(client, new_task("scrub", pool, "pool"), goal, "scrub requested")
    return request


async def rebalance_pool(client: "Client", pool: str, *, dry_run: bool) -> RebalancePlan:
    """Start a rebalance unless one is running, and return its moves. Raises `VmError`."""
    await check_pool_supports(client, pool, "rebalance")
    placement = await read_placement(client)
    if pool not in placement.inventory.pools:
        raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint="see `plasma pool list`")
    running = placement.pending_moves(pool)
    moves = dict(running or plan_rebalance(placement, pool))
    if moves and not running and not dry_run:
        await start_rebalance(client, pool, moves)
    return RebalancePlan(moves=moves, already_running=bool(running))
