"""Plans the moves that give every server of a pool its share of the replicas, and ends a finished rebalance."""

import asyncio
import contextlib
from collections import Counter
from typing import Final

from plasmacloud.client import Client, ClientError, RangeResult, Txn, delete, get, mod_revision
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import REBALANCES, ReplicaMove, replica_status_in
from plasmacloud.vmc.storage.shared.disks.placement import PREFIXES, Loads, Placement, promised_by_class, promised_bytes

_CHECK_S: Final = 5.0


def plan_rebalance(placement: Placement, pool: str) -> dict[str, ReplicaMove]:
    """Return the moves, by disk name, that make each server's promised space proportional to its capacity.

    Each move lowers the sum of promised² / capacity over all servers, so a second plan never undoes the first. A disk
    moves at most once. Degraded disks and the replicas of VMs that want a local disk stay.
    """
    servers, machines = placement.places.active(pool), placement.machines
    known = [server.total_bytes for server in servers.values() if server.total_bytes]
    capacity = {name: server.total_bytes or max(known, default=1) for name, server in servers.items()}
    promised, limit = Counter(placement.loads(pool).promised), placement.loads(pool).overcommit
    free = {name: server.free_bytes for name, server in servers.items()}
    disks = []
    for disk, copies in placement.places.of(pool).items():
        vm = placement.inventory.vms.get(copies.vm)
        healthy = len(copies.complete) == placement.wanted(copies.vm) and servers.keys() >= set(copies.complete)
        if vm and vm.spec and vm.spec.uuid == copies.uuid and not vm.spec.deleted and healthy and not copies.joining:
            disks.append((promised_bytes(vm.spec, copies), disk, copies, vm.spec, vm.owner.host if vm.owner else ""))
    moves = {}
    class_loads = Loads(limit)
    class_loads.promised_in_class.update(placement.loads(pool).promised_in_class)
    for size, disk, copies, spec, host in sorted(disks, key=lambda each: (-each[0], each[1])):
        sources = [name for name in reversed(copies.complete) if not (spec.local_disk and machines[name] == host)]
        if not sources or not size:
            continue
        source = max(sources, key=lambda name: ((2 * promised[name] - size) / capacity[name], machines[name] != host))
        taken = {machines[name] for name in copies.complete if name != source}
        by_class = promised_by_class(spec, copies)
        targets = [
            name
            for name, server in servers.items()
            if name != source and machines[name] not in taken and not placement.is_drained(name)
            if placement.keeps_spread(copies, source, name)
            if placement.accepts(server, spec) and (not known or promised[name] + size <= capacity[name] * limit)
            if placement.suits(server, spec) and not class_loads.exceeds_class_limit(server, by_class)
            if free[name] >= size * _filled(servers[source].total_bytes - free[source], promised[source])
        ]
        target = min(targets, key=lambda name: ((2 * promised[name] + size) / capacity[name], name), default="")
        if (
            target
            and (2 * promised[target] + size) * capacity[source] < (2 * promised[source] - size) * capacity[target]
        ):
            moves[disk] = ReplicaMove(source=source, target=target)
            class_loads.add([target], size, by_class)
            moved = int(size * _filled(servers[source].total_bytes - free[source], promised[source]))
            promised[source], promised[target] = promised[source] - size, promised[target] + size
            free[source], free[target] = free[source] + moved, free[target] - moved
    return moves


def _filled(used_bytes: int, promised: int) -> float:
    """Estimate the allocated share of a server's thin disks."""
    return min(1.0, max(0, used_bytes) / max(1, promised))


async def read_placement(client: Client) -> Placement:
    """Read the records that placement depends on, at one revision. Raises `ClientError`."""
    answer = await client.txn(Txn().then(*(get(prefix, prefix=True) for prefix in PREFIXES)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    view = {kv.key.decode(errors="surrogateescape"): kv for kv in found}
    return Placement(InventoryReader().read(view), replica_status_in(view))


async def end_finished_rebalances(client: Client, pool: str) -> None:
    """Delete the pool's rebalance once it is finished, so that it cannot revive later. Runs until cancelled."""
    key = REBALANCES + pool
    while True:
        await asyncio.sleep(_CHECK_S)
        with contextlib.suppress(ClientError):
            found = (await client.get(key)).first
            if found is not None and not (await read_placement(client)).pending_moves(pool):
                await client.txn(Txn().when(mod_revision(key) == found.mod_revision).then(delete(key)))
