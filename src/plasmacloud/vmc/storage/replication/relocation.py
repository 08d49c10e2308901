"""Decides which disks should move to other storage servers, and in which order. It does no I/O.

A disk moves by the same `steps` as in a failover: the better server becomes the secondary, and takes over once it is in
sync. Only one replica is complete meanwhile, so the disks of a pool move one at a time.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Copies, Phase, RunState
from plasmacloud.vmc.model.replica_status import ReplicaStatus

_ON_ITS_WAY: Final = (Phase.FENCING, Phase.STARTING, Phase.MIGRATING, Phase.STOPPING)


class Rank(IntEnum):
    """How suitable a server is for a disk. Lower is better."""

    LOCAL = 0  # on the VM's host, for a VM that wants a local disk
    ANY = 1
    DRAINED = 2


class DiskMoves:
    """The disk moves that one snapshot of the records calls for."""

    def __init__(self, inventory: Inventory, places: ReplicaStatus) -> None:
        self._vms = inventory.vms
        self._closed = {name for name, host in inventory.hosts.items() if host.closed}
        self._drained = {name for name, host in inventory.hosts.items() if host.drain is not None and host.drain.disks}
        self.places = places

    def ranks(self, copies: Copies) -> dict[str, Rank]:
        """Rank the live servers of a disk's pool."""
        vm = self._vms.get(copies.vm)
        near = vm.owner.host if vm and vm.spec and vm.owner and vm.spec.local_disk else ""
        return {
            name: Rank.DRAINED if it.host in self._drained else Rank.LOCAL if near and it.host == near else Rank.ANY
            for name, it in self.places.servers.items()
            if it.pool == copies.pool and not it.stands_in_for
        }

    def is_misplaced(self, copies: Copies) -> bool:
        """Return whether a replica should move to a better server now. It stays while its VM is in transition."""
        vm = self._vms.get(copies.vm)
        if vm is None or vm.spec is None or vm.owner is None or not (self._drained or vm.spec.local_disk):
            return False
        ordered = vm.owner.phase is Phase.RUNNING and vm.spec.migrations != vm.owner.migrations
        if vm.owner.phase in _ON_ITS_WAY or vm.owner.host in self._closed or ordered:
            return False
        ranks = self.ranks(copies)
        now = [ranks[name] for name in (copies.server, copies.replica) if name in ranks]
        return copies.server in ranks and now != sorted(ranks.values())[: len(now)]

    def is_copied(self, copies: Copies) -> bool:
        """Return whether the disk is being resynchronised to a secondary replica."""
        return not copies.in_sync and copies.server in (ranks := self.ranks(copies)) and len(ranks) > 1

    def turn(self, pool: str) -> str:
        """Return the disk that may move now, or an empty string."""
        disks = self.places.of(pool)
        if any(self.is_copied(copies) and copies.size_bytes for copies in disks.values()):
            return ""
        return min((disk for disk, copies in disks.items() if copies.in_sync and self.is_misplaced(copies)), default="")

    def is_still(self, name: str) -> bool:
        """Return whether a VM has no I/O in flight. Such I/O would wait seconds for the old primary."""
        vm = self._vms.get(name)
        report = vm.current_report if vm is not None and vm.owner is not None and vm.owner.host else None
        return report is None or report.state is not RunState.RUNNING

    def on_host(self, host: str) -> Mapping[str, Copies]:
        """Return the disks that have a replica on this host."""
        here = {name for name, server in self.places.servers.items() if server.host == host}
        return {disk: copies for disk, copies in self.places.copies.items() if here & {copies.server, copies.replica}}
