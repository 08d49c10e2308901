"""Whether hosts may die: where their VMs would go, by the placement of a real failover, and whether the store holds."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.client import ClientError
from plasmacloud.vmc.controller.drain import elsewhere
from plasmacloud.vmc.controller.placement import Choice
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.hosts import no_such_host
from plasmacloud.vmc.service.vms import read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Destination(msgspec.Struct, frozen=True, kw_only=True):
    """Where a VM would go; None: it would have no room. ``why``: what placement says."""

    name: str
    to: str | None
    why: str


class HostOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """If this host died now. ``alive``: it has not done so already. ``may_die``: all its VMs would have room."""

    name: str
    alive: bool
    may_die: bool
    vms: list[Destination]


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """``may_die``: any one of these hosts. ``store_waits_for``: silent members of a store that cannot lose another."""

    may_die: bool
    store_waits_for: list[str]
    hosts: list[HostOutlook]


async def look_ahead(client: "Client", host: str | None = None) -> Outlook:
    """If this host died now, or any one of them. Raises `NoSuchHost`."""
    inventory = await read_inventory(client)
    if host is not None and host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    if host is None:
        return outlook(inventory, inventory.hosts, await missing_members(client))
    silent = await missing_members(client) if inventory.hosts[host].lease is not None else []
    return outlook(inventory, [host], silent)


def outlook(inventory: Inventory, hosts: Iterable[str], silent: list[str]) -> Outlook:
    """If one of these hosts died now. ``silent``: see `missing_members`."""
    alive = {each.name for each in inventory.hosts.values() if each.lease is not None}
    found = [_of_host(name, name in alive, elsewhere(inventory, name)) for name in hosts]
    may_die = bool(alive) and not silent and all(host.may_die for host in found)
    return Outlook(may_die=may_die, store_waits_for=silent, hosts=found)


def _of_host(name: str, alive: bool, places: Mapping[str, Choice]) -> HostOutlook:
    vms = [Destination(name=vm, to=choice.host or None, why=choice.why) for vm, choice in places.items()]
    return HostOutlook(name=name, alive=alive, may_die=all(vm.to for vm in vms), vms=vms)


async def missing_members(client: "Client") -> list[str]:
    """The members of the store that do not answer, if it could not lose one more: then nothing would move.

    Two members need each other, so they lack a third one.
    """
    try:
        seen = await client.cluster_view()
    except ClientError:
        return []  # etcd does not tell
    voters = [member for member in seen.members if member.role == "voter"]
    silent = [member.name for member in voters if not member.active and member.id != seen.leader_id]
    if len(voters) == 2 and not silent:
        return ["a third member"]
    spare = len(voters) - len(silent) - (len(voters) // 2 + 1)
    return silent if seen.from_leader and spare < 1 else []
