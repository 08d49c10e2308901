"""Simulate the loss of a host: where its VMs would be placed, and whether the store would keep its quorum."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.client import ClientError
from plasmacloud.vmc.controller.drain import plan_failover
from plasmacloud.vmc.controller.placement import Choice
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.hosts import no_such_host
from plasmacloud.vmc.service.vms import read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Destination(msgspec.Struct, frozen=True, kw_only=True):
    """Where a VM would restart. ``to`` is null if it would not fit anywhere. ``why`` explains the placement."""

    name: str
    to: str | None
    why: str


class HostOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of losing one host. ``may_die`` is true if all its VMs would fit elsewhere."""

    name: str
    alive: bool
    may_die: bool
    vms: list[Destination]


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a failure simulation.

    ``may_die``: any one of these hosts can be lost. ``store_waits_for``: the missing members of a store that cannot
    lose another.
    """

    may_die: bool
    store_waits_for: list[str]
    hosts: list[HostOutlook]


async def simulate_host_loss(client: "Client", host: str | None = None) -> Outlook:
    """Simulate the loss of ``host``, or by default of each host in turn. Raises `NoSuchHost`."""
    inventory = await read_inventory(client)
    if host is not None and host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    if host is None:
        return outlook(inventory, inventory.hosts, await missing_members(client))
    silent = await missing_members(client) if inventory.hosts[host].lease is not None else []
    return outlook(inventory, [host], silent)


def outlook(inventory: Inventory, hosts: Iterable[str], silent: list[str]) -> Outlook:
    """Simulate the loss of each of ``hosts`` in turn. ``silent`` is the result of `missing_members`."""
    alive = {each.name for each in inventory.hosts.values() if each.lease is not None}
    found = [_of_host(name, name in alive, plan_failover(inventory, name)) for name in hosts]
    may_die = bool(alive) and not silent and all(host.may_die for host in found)
    return Outlook(may_die=may_die, store_waits_for=silent, hosts=found)


def _of_host(name: str, alive: bool, places: Mapping[str, Choice]) -> HostOutlook:
    vms = [Destination(name=vm, to=choice.host or None, why=choice.why) for vm, choice in places.items()]
    return HostOutlook(name=name, alive=alive, may_die=all(vm.to for vm in vms), vms=vms)


async def missing_members(client: "Client") -> list[str]:
    """Return the store's unreachable members if losing one more would break quorum, and so prevent any failover.

    A two-member store cannot lose either member, so it is reported as missing a third.
    """
    try:
        seen = await client.cluster_view()
    except ClientError:
        return []  # etcd does not report this
    voters = [member for member in seen.members if member.role == "voter"]
    silent = [member.name for member in voters if not member.active and member.id != seen.leader_id]
    if len(voters) == 2 and not silent:
        return ["a third member"]
    spare = len(voters) - len(silent) - (len(voters) // 2 + 1)
    return silent if seen.from_leader and spare < 1 else []
