"""Extends the model of `replication` by one restore of the store, at any moment, to the records of the first world.

All servers stop for the restore, and return in any order. If they do not wait for each other, an outdated replica may
be served. Even then, no acknowledged write may disappear, and the user must be told if the primary lacks one.
"""

import functools
from collections.abc import Iterator

from msgspec.structs import replace

from plasmacloud.sim.vms import replication
from plasmacloud.sim.vms.replication import NAMES, Decide, World
from plasmacloud.vmc.storage.builtin.decisions.state import Commit, PoolView, ReplicaState, Step
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm


@functools.cache
def without_waiting(decide: Decide) -> Decide:
    """Return the decisions of servers for which an operator ends each roll call at once."""

    def decide_at_once(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
        step, copies = decide(vm, disk, replica, server), vm.copies
        if isinstance(step, Commit) or copies is None or not copies.awaited or server.name not in copies.complete:
            return step
        return step if disk.open or replica.mirrors else Commit(replace(copies, awaited=()))

    return decide_at_once


class RestoredStore:
    """The functions of `replication` for worlds that begin with ``first``."""

    def __init__(self, first: World, *, awaits_peers: bool) -> None:
        self._backup = first.store._replace(cluster_id=first.store.cluster_id + 1)
        self._awaits_peers = awaits_peers

    def successors(self, world: World, decide: Decide = next_step) -> Iterator[tuple[str, World]]:
        yield from replication.successors(world, decide if self._awaits_peers else without_waiting(decide))
        if not self.is_restored(world):
            servers = tuple(replication.killed(server)._replace(lease=False) for server in world.servers)
            restored = World(
                self._backup, servers, world.wanted, written=world.written, acknowledged=world.acknowledged
            )
            yield "the store is restored", restored

    def wrong_state(self, world: World) -> str:
        if world.refused or not self.is_restored(world):
            return replication.wrong_state(world)
        if lost := world.acknowledged.difference(*(server.data for server in world.servers)):
            return f"the last replica with the write {min(lost)} was overwritten"
        if self._awaits_peers and any(it.open and world.acknowledged - it.data for it in world.servers):
            return "an outdated replica is served although the servers wait for each other"
        return ""

    def wrong_step(self, before: World, name: str, world: World) -> str:
        return "" if self.is_restored(world) else replication.wrong_step(before, name, world)

    def missing_at_rest(self, world: World, decide: Decide = next_step) -> str:
        decide = decide if self._awaits_peers else without_waiting(decide)
        if not replication.is_at_rest(world, decide):
            return ""
        copies = world.store.copies
        primary = world.servers[NAMES.index(copies.server)]
        if copies.diverged and self._awaits_peers:
            return "the replicas have diverged although the servers wait for each other"
        if copies.diverged:
            return "" if primary.open or copies.server in copies.diverged else "the disk is not open"
        if world.acknowledged - primary.data:
            return "the primary lacks a write, and the user is not told"
        return replication.missing_at_rest(world, decide)

    def is_restored(self, world: World) -> bool:
        return world.store.cluster_id == self._backup.cluster_id
