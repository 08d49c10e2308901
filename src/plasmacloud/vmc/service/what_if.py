"""Simulate the loss of a host: where its VMs would be placed, and what else would be lost with its machine."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service.double_loss import DoubleLoss, double_loss
from plasmacloud.vmc.service.machine_loss import Kind, MachineLosses, Risk
from plasmacloud.vmc.service.protection import once_placed, read_protections
from plasmacloud.vmc.service.restart_outlook import RestartOutlook, restart_outlook
from plasmacloud.vmc.service.space_outlook import RebuildOutlook, rebuild_outlook
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.service.vms import no_such_host
from plasmacloud.vmc.storage.shared.disks.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Destination(msgspec.Struct, frozen=True, kw_only=True):
    """Where a VM would restart. ``to`` is null if it would not fit anywhere. ``why`` explains the placement."""

    name: str
    to: str | None
    why: str


class HostOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of losing one machine.

    ``may_die`` is true if it has no ``risks``: all its VMs restart, and no data is lost.
    """

    name: str
    alive: bool
    may_die: bool
    vms: list[Destination]
    risks: list[Risk] = []
    rebuild: RebuildOutlook | None = None
    restart: RestartOutlook | None = None


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a failure simulation.

    ``may_die``: any one of these hosts can be lost. ``store_waits_for``: the missing members of a store that cannot
    lose another. ``others``: the machines that run no VM host and must not die.
    """

    may_die: bool
    store_waits_for: list[str]
    hosts: list[HostOutlook]
    others: list[Risk] = []
    double_loss: DoubleLoss | None = None


async def simulate_host_loss(client: "Client", host: str | None = None) -> Outlook:
    """Simulate the loss of the machine ``host``, or by default of each host in turn. Raises `NoSuchHost`."""
    return await asyncio.to_thread(_simulate, (await read_protections(client)).losses, host)


def _simulate(now: MachineLosses, host: str | None) -> Outlook:
    losses = now.with_state(once_placed(now.inventory), now.store)
    hosts = losses.inventory.hosts
    if host is None:
        others = [risk for machine in losses.machines if machine not in hosts for risk in losses.risks(machine)]
        return msgspec.structs.replace(
            _outlook(losses, hosts),
            others=others,
            double_loss=double_loss(losses.disks),
        )
    if host not in hosts and host not in losses.machines:
        raise no_such_host(host, [*hosts, *losses.machines])
    return _outlook(losses, [host])


def outlook(
    inventory: Inventory, hosts: Iterable[str], store: StoreHealth | None, disks: ReplicaStatus | None = None
) -> Outlook:
    """Simulate the loss of each of ``hosts`` in turn."""
    return _outlook(MachineLosses(inventory, disks, store), hosts)


def _outlook(losses: MachineLosses, hosts: Iterable[str]) -> Outlook:
    found = [_of_host(losses, name) for name in hosts]
    if losses.disks is not None:
        placement = Placement(losses.inventory, losses.disks)
        found = [msgspec.structs.replace(host, rebuild=rebuild_outlook(placement, host.name)) for host in found]
    needed = any(risk.kind is Kind.STORE for host in found for risk in host.risks)
    alive = any(host.lease is not None for host in losses.inventory.hosts.values())
    return Outlook(
        may_die=alive and all(host.may_die for host in found),
        store_waits_for=losses.store.missing if needed and losses.store else [],
        hosts=found,
    )


def _of_host(losses: MachineLosses, name: str) -> HostOutlook:
    vms = [Destination(name=vm, to=it.host or None, why=it.why) for vm, it in losses.failover(name).items()]
    host, risks = losses.inventory.hosts.get(name), losses.risks(name)
    alive, restart = (
        host is None or host.lease is not None,
        None if losses.suspended else restart_outlook(losses.inventory, name),
    )
    return HostOutlook(name=name, alive=alive, may_die=not risks, vms=vms, risks=risks, restart=restart)
