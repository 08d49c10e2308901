"""Consistent reads of the records of VMs, hosts and pools."""

from typing import TYPE_CHECKING

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import RangeResult, Txn, get
from plasmacloud.common.network_model.records import PREFIX as NETWORKS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.identity.project_limits import ProjectError, keys_of
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Move
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS
from plasmacloud.vmc.service.projects.allocation import Allocator
from plasmacloud.vmc.service.tallies import tallies_of
from plasmacloud.vmc.service.vms.errors import NoSuchProject
from plasmacloud.vmc.service.vms.live_inventory import read_cluster, read_records, read_view

if TYPE_CHECKING:
    from plasmacloud.client import Client, KeyValue


async def read_inventory(client: "Client") -> Inventory:
    """Read all hosts, pools and VMs at one revision."""
    return (await read_cluster(client)).inventory


async def read_networks(client: "Client") -> NetworkState:
    """Read the networks and the VMs on them at one revision."""
    return NetworkState(await read_records(client, NETWORKS, records.VMS, records.OWNERS))


async def read_address_space(client: "Client") -> NetworkState:
    """Like `read_networks`, but for use with an `Occupancy`. The view is unsorted, and may have further keys."""
    return NetworkState(await read_view(client, NETWORKS, records.VMS, records.OWNERS))


async def read_moves(client: "Client", vm: str) -> tuple[Move, ...]:
    """Read a VM's recent moves, newest last, skipping any that cannot be decoded."""
    stored = (await read_keys(client, f"{records.MOVES}{vm}/")).values()
    return tuple(move for kv in stored if (move := decode_or_none(kv, Move)))


async def read_allocator(client: "Client", project: str) -> Allocator:
    """Read hosts, VMs, storage and a project's limits at one revision. Raises `NoSuchProject`."""
    reads = (get(IMAGES, prefix=True), get(POOL_ALLOCATIONS, prefix=True), *map(get, keys_of(project)))
    try:
        return Allocator(*await read_cluster(client, *reads), project, tallies_of(client).usage)
    except ProjectError as error:
        raise NoSuchProject(str(error), hint=error.hint) from error


async def read_keys(client: "Client", *keys: str, prefix: bool = True) -> dict[str, "KeyValue"]:
    """Read keys or prefixes at one revision, sorted by key."""
    answer = await client.txn(Txn().then(*(get(key, prefix=prefix) for key in keys)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    return {kv.key.decode(errors="surrogateescape"): kv for kv in sorted(found, key=lambda kv: kv.key)}
