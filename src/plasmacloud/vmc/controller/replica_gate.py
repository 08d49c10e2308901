"""Lets a failover begin only if another host can reach a complete replica of the VM's disk. No I/O.

A new generation dooms the old guest, which may be healthy and running on grants behind a broken link. If the new one
cannot start, waiting is better: the VM keeps its owner, and continues without a restart if its host returns.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.storage_records import DiskServer

_SETTLE_S: Final = 5.0
"""The leases of one machine's roles end, and return, within this time of each other."""


def hosts_with_disk(inventory: Inventory, vm: Vm) -> frozenset[str] | None:
    """Return the ready hosts that are not known to be cut off from every live, complete replica.

    The result is None for a VM whose disk has not been created yet.
    """
    sources = _sources(inventory, vm)
    if sources is None:
        return None
    return frozenset(
        name
        for name, host in inventory.hosts.items()
        if host.ready and host.record and any(host.record.reaches.get(each.address, True) for each in sources)
    )


def _sources(inventory: Inventory, vm: Vm) -> list[DiskServer] | None:
    copies = inventory.replicas.copies.get(vm.spec.disk) if vm.spec else None
    return None if copies is None else inventory.replicas.sources(copies)


class Clearance(NamedTuple):
    """The hosts that may take a VM, as from `hosts_with_disk`, and how long the failover still has to wait."""

    hosts: frozenset[str] | None
    wait_s: float


class ReplicaGate:
    """Delays a failover that depends on a replica which is on a lost host's machine, or which has just returned.

    The former's registration may be about to expire, and the latter may be followed by the VM's own host.
    """

    def __init__(self) -> None:
        self._doubted: set[str] = set()
        self._reachable: FirstSeen[str] = FirstSeen()

    def check(self, inventory: Inventory, vms: Collection[str], now: Moment) -> dict[str, Clearance]:
        """Judge the VMs of lost hosts. Call this in every round of the controller.

        The VMs of a host that is confirmed dead are omitted, because there is no guest to preserve.
        """
        dead = {name for name, host in inventory.hosts.items() if host.confirmed_dead}
        vms = [name for name in vms if (owner := inventory.vms[name].owner) and owner.host not in dead]
        hosts = {name: hosts_with_disk(inventory, inventory.vms[name]) for name in vms}
        missing = {name for name, host in inventory.hosts.items() if host.lease is None}
        self._doubted.intersection_update(vms)
        for name in vms:
            sources = _sources(inventory, inventory.vms[name])
            if sources is not None and (not hosts[name] or all(each.host in missing for each in sources)):
                self._doubted.add(name)
        since = self._reachable.look((name for name in self._doubted if hosts[name]), now)
        wait_s = {name: max(0.0, seen.s + failure_timeout_s(_SETTLE_S) - now.s) for name, seen in since.items()}
        return {name: Clearance(hosts[name], wait_s.get(name, 0.0)) for name in vms}
