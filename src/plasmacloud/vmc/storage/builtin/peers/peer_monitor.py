"""Connects a storage server's probes, records and mirrors to the judgements of `peers` and `disk_peers`."""

import time
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.client import Client
from plasmacloud.vmc.storage.builtin.decisions.state import MirrorState, PoolView, Remedy, ReplicaState
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.peers.disk_peers import DiskPeers
from plasmacloud.vmc.storage.builtin.peers.peers import Peers
from plasmacloud.vmc.storage.shared.disks.placement import Placement
from plasmacloud.vmc.storage.shared.disks.steps import Vm
from plasmacloud.vmc.storage.shared.nbd.peer_probe import PeerProbes
from plasmacloud.vmc.storage.shared.tls import PoolTls

_LINGER_S: Final = 10.0
"""How long a server is still probed after it has ceased to share a disk."""


class PeerMonitor:
    """Watches the peers of the server ``name``. ``changed`` is called when `survey` may have a new result."""

    def __init__(
        self, client: Client, name: str, tls: PoolTls, disks: Mapping[str, DiskHandle], changed: Callable[[], None]
    ) -> None:
        self.peers = Peers(name)
        self.probes = PeerProbes(client, changed, tls)
        self.waiting: set[str] = set()
        """The VMs whose next step depends on the result of a probe. The server empties this set."""
        self._disks = disks
        self._changed = changed
        self._by_disk: dict[str, DiskPeers] = {}
        self._needed_at: dict[str, float] = {}  # by server: when a disk last needed its probe
        self._down: frozenset[str] = frozenset()

    def forget(self, disk: str) -> None:
        self._by_disk.pop(disk, None)

    def silent(self) -> frozenset[str]:
        """Return the servers that do not answer, so that a wait for them says nothing about their disks."""
        return frozenset(name for name, seen in self.probes.observations.items() if seen.is_down)

    def survey(self, view: PoolView, *, has_store: bool) -> PoolView:
        """Update the probes, break the mirrors that have waited long enough, and add the peers to the view.

        Without the store, no mirror is broken, because its secondary could be neither dropped nor replaced.
        """
        peers, now = self.peers, time.monotonic()
        mirrors = [(name, disk, it) for disk in self._disks.values() for name, it in disk.mirrors().items()]
        mirrored = {name for name, _, _ in mirrors}
        self._needed_at = {name: at for name, at in self._needed_at.items() if now < at + _LINGER_S}
        self.probes.follow(peers.to_probe(mirrored.union(self._needed_at)))
        peers.observations, peers.is_settled = self.probes.observations, view.settled
        overdue, down = {name for name in mirrored if peers.is_overdue(name, now)}, self.silent()
        for name, disk, mirror in mirrors if has_store else ():
            if name in overdue or (name in down and not mirror.is_strict):
                disk.post(_break_off, name, mirror.created_at)
        for name in self._down - down:
            for disk in self._disks.values():
                disk.post(_forgive, name)
        self._down = down
        return replace(view, peers=peers.survey(now))

    def for_disk(
        self, vm: Vm, disk: DiskHandle, replica: ReplicaState, view: PoolView, placement: Placement
    ) -> PoolView:
        """Return the view with the fields that depend on one disk, and request the probes that the disk needs."""
        copies, peers, now = vm.copies, self.peers, time.monotonic()
        if copies is None or copies.deleted:
            return view
        memory = self._by_disk.get(disk.name) or self._by_disk.setdefault(disk.name, DiskPeers(copies))
        memory.observe(copies, replica, view, now, peers.with_faulty_replica(disk.name))
        if not memory.partners <= self._needed_at.keys():
            self._changed()
        self._needed_at.update(dict.fromkeys(memory.partners, now))
        host_reaches = memory.host_reaches(vm.owner.host if vm.owner else "", copies, view, peers, now)
        if copies.server != view.name:
            return view
        for name, mirror in disk.mirrors().items():
            if mirror.state is MirrorState.BROKEN and name in copies.synced:
                view = view.with_peers([name], remedy=peers.remedy(name, mirror.created_at, mirror.broken_at, now))
                if view.peer(name).remedy is Remedy.WAIT:
                    self.waiting.add(vm.name)
                    if view.peer(name).answers:
                        self.probes.hurry(name)
        for name, reaches in host_reaches.items():
            view = view.with_peers([name], host_reaches=reaches)
        candidates = {name for name in view.order if not placement.is_drained(name)}
        view = view.with_peers(memory.outdated(copies, now) & candidates, outdated=True)
        view = view.with_peers(memory.expected(peers, candidates, now), expected=True)
        return view.with_peers(peers.kept_power(disk.name, copies.synced), kept_power=True)


def _break_off(disk: Disk, server: str, created_at: float) -> None:
    disk.replica.break_off(server, created_at)


def _forgive(disk: Disk, server: str) -> None:
    disk.replica.forgive(server)
