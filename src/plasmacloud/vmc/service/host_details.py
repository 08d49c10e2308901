"""The detailed view of one host."""

from typing import TYPE_CHECKING

import msgspec

from plasmacloud.vmc.model.records import HostRecord
from plasmacloud.vmc.service.host_status import HostStatus, host_statuses
from plasmacloud.vmc.service.vms import no_such_host
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.service.what_if import Destination, outlook

if TYPE_CHECKING:
    from plasmacloud.client import Client


class PoolWay(msgspec.Struct, frozen=True, kw_only=True):
    """A host's connectivity to one storage server. ``reached`` is true unless the host has reported otherwise."""

    pool: str
    address: str
    reached: bool


class HostDetails(HostStatus, frozen=True, kw_only=True):
    """A host's status with its CPU model, pool connectivity, supported kinds of network and failover plan."""

    cpu: str | None
    pools: list[PoolWay]
    networks: list[str]
    if_it_died: list[Destination]


async def read_host(client: "Client", name: str) -> HostDetails:
    """Read the details of a host. Raises `NoSuchHost`."""
    inventory, replicas, _ = await read_cluster(client)
    if name not in inventory.hosts:
        raise no_such_host(name, inventory.hosts)
    status = next(each for each in host_statuses(inventory) if each.name == name)
    record, pools = inventory.hosts[name].record, []
    if record is not None and inventory.hosts[name].ready:
        pools = [
            PoolWay(pool=server.pool, address=server.address, reached=record.reaches.get(server.address, True))
            for server in replicas.servers.values()
            if not (server.stands_in_for or server.backend)
        ]
        pools += [
            PoolWay(pool=pool.name, address=pool.address, reached=name in pool.hosts)
            for pool in inventory.pools.values()
            if pool.hosts is not None
        ]
    return HostDetails(
        **msgspec.structs.asdict(status),
        cpu=record.cpu or None if record else None,
        pools=sorted(pools, key=lambda way: (way.pool, way.address)),
        networks=_networks(record) if record else [],
        if_it_died=outlook(inventory, [name], None).hosts[0].vms,
    )


def _networks(record: HostRecord) -> list[str]:
    kinds = [kind for kind, has in (("user", True), ("socket", record.tunnels), ("ovn", record.ovn)) if has]
    return [*kinds, *(f"bridge:{bridge}" for bridge in record.bridges)]
