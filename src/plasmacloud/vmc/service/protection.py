"""VM protection: a VM is *protected* if it would restart on another host if its own died now.

This is computed on demand, with the same placement as a real failover. Nothing is stored, and the controller is not
involved.
"""

import asyncio
import math
import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import get
from plasmacloud.vmc.controller.capacity import demands, host_capacities
from plasmacloud.vmc.controller.drain import plan_failover
from plasmacloud.vmc.controller.next_step import HostState, NeedHost, Rules, next_step
from plasmacloud.vmc.controller.placement import place
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Owner, Phase
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service.machine_loss import MachineLosses, join_names
from plasmacloud.vmc.service.store_health import StoreHealth, store_health_if_known
from plasmacloud.vmc.service.vms.live_inventory import read_cluster

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Protection(msgspec.Struct, frozen=True):
    """Whether a VM is protected and, if not, why."""

    protected: bool
    why: str = ""


class Protections:
    """The protection of the VMs in one inventory. Each host's failover is simulated once, on demand."""

    def __init__(
        self,
        inventory: Inventory,
        store: StoreHealth | None = None,
        disks: ReplicaStatus | None = None,
        *,
        suspended: bool = False,
    ) -> None:
        self.inventory = inventory
        self.losses = MachineLosses(inventory, disks, store or None, suspended=suspended)

    def of(self, vm: Vm) -> Protection | None:
        """Return a VM's protection, or None if it is not meant to be running."""
        if vm.spec is None or vm.spec.deleted or not vm.spec.running:
            return None
        host = (vm.owner.next_host or vm.owner.host) if vm.owner is not None else ""
        if not host:
            return Protection(False, "it has no host now")
        if vm.pool_says and vm.owner is not None and vm.owner.phase is Phase.FENCING:
            return Protection(False, f"its disk is not ready: {vm.pool_says}")
        why = self.losses.obstacle(vm.name, host)
        return Protection(not why, why)

    async def of_all(self, names: Iterable[str]) -> dict[str, Protection]:
        """Return the protection of those VMs that should run, and let the event loop run between simulations."""
        protections = {}
        for name in names:
            if protection := self.of(self.inventory.vms[name]):
                protections[name] = protection
                await asyncio.sleep(0)
        return protections


_LAST: Final["weakref.WeakKeyDictionary[Client, Protections]"] = weakref.WeakKeyDictionary()
"""Each client's last result, whose simulations stay valid until a record changes."""


async def read_protections(client: "Client") -> Protections:
    """Read the inventory, the store's health and the disk replicas, and return the protection of all VMs."""
    now, store = await asyncio.gather(read_cluster(client, get(SUSPENSION_KEY)), store_health_if_known(client))
    last, suspended = _LAST.get(client), SUSPENSION_KEY in now.view
    same_records = last and last.inventory is now.inventory and last.losses.disks is now.replicas
    if not (last and same_records and (last.losses.store, last.losses.suspended) == (store, suspended)):
        last = _LAST[client] = Protections(now.inventory, store, now.replicas, suspended=suspended)
    return last


def vms_without_failover(inventory: Inventory) -> dict[str, list[str]]:
    """Return, by live host, the VMs that would not fit elsewhere if that host died.

    Newly requested VMs are counted as if the controller had already placed them.
    """
    soon = once_placed(inventory)
    alive = [host.name for host in soon.hosts.values() if host.lease is not None]
    found = {host: [vm for vm, choice in plan_failover(soon, host).items() if not choice.host] for host in alive}
    return {host: vms for host, vms in found.items() if vms}


def warning(inventory: Inventory) -> str:
    """Return a warning if the loss of some host would leave VMs without capacity, or else ""."""
    found = vms_without_failover(inventory)
    if not found:
        return ""
    host, vms = max(found.items(), key=lambda each: len(each[1]))
    others = join_names([other for other in found if other != host])
    said = f"{host} must not die now: {join_names(vms)} would not fit on another host"
    return f"{said}. The same applies to {others}" if others else said


def once_placed(inventory: Inventory) -> Inventory:
    """Return the inventory as it will be once all VMs that need a host are placed."""
    needing = {vm.name: "" for vm in inventory.vms.values() if _needs_host(vm)}
    if not needing:
        return inventory
    vms = dict(inventory.vms)
    for name, choice in place(demands(inventory, needing), host_capacities(inventory, without=needing)).items():
        vm = vms[name]
        lease = inventory.hosts[choice.host].lease if choice.host else None
        if lease is not None and vm.spec is not None:
            owner = Owner(
                uuid=vm.spec.uuid,
                generation=vm.highest_generation + 1,
                phase=Phase.FENCING,
                host=choice.host,
                incarnation=lease.incarnation,
            )
            vms[name] = msgspec.structs.replace(vm, owner=owner)
    return msgspec.structs.replace(inventory, vms=vms)


def _needs_host(vm: Vm) -> bool:
    """Return whether the controller would place this VM now."""
    if vm.owner is not None and vm.owner.host:
        return False
    return isinstance(next_step(vm, HostState.NONE, math.inf, Rules()), NeedHost)
