"""Plans the moves that give every server of a pool its share of the replicas, or that relieve a full drive."""

from collections import Counter
from collections.abc import Container, Iterator

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.client import Client
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.vmc.model.drives import MOVE_SLACK, FileSystemUsage
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import Rebalance, ReplicaMove, replica_status_in
from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.shared.disks.placement import PREFIXES, Loads, Placement, promised_by_class, promised_bytes


def plan_rebalance(placement: Placement, pool: str) -> dict[str, ReplicaMove]:
    """Return the moves, by disk name, that make each server's promised space proportional to its capacity.

    Each move either brings two replicas onto `partners`, or lowers the sum of promised² / capacity over all servers, so
    a second plan never undoes the first. A disk moves at most once. Degraded disks and the replicas of VMs that want a
    local disk stay.
    """
    servers, machines = placement.places.active(pool), placement.machines
    known = [server.total_bytes for server in servers.values() if server.total_bytes]
    capacity = {name: server.total_bytes or max(known, default=1) for name, server in servers.items()}
    promised, limit = Counter(placement.loads(pool).promised), placement.loads(pool).overcommit
    free = {name: server.free_bytes for name, server in servers.items()}
    space = SpaceLedger(servers, Fullness.NEARFULL, MOVE_SLACK, snapshots=True)
    disks = [(promised_bytes(spec, it), it.disk, it, spec, host) for it, spec, host in _movable(placement, pool)]
    moves = {}
    class_loads = Loads(limit)
    class_loads.promised_in_class.update(placement.loads(pool).promised_in_class)
    for size, disk, copies, spec, host in sorted(disks, key=lambda each: (-each[0], each[1])):
        sources = [name for name in reversed(copies.complete) if not (spec.local_disk and machines[name] == host)]
        if not sources or not size:
            continue
        source = max(sources, key=lambda name: ((2 * promised[name] - size) / capacity[name], machines[name] != host))
        by_class = promised_by_class(spec, copies)
        targets = [
            name
            for name in _targets(placement, copies, spec, source, space)
            if _is_partner(placement, copies, source, name)
            if not known or promised[name] + size <= capacity[name] * limit
            if not class_loads.exceeds_class_limit(servers[name], by_class)
            if free[name] >= size * _filled(servers[source].total_bytes - free[source], promised[source])
        ]
        target = min(targets, key=lambda name: ((2 * promised[name] + size) / capacity[name], name), default="")
        is_stray = len(copies.complete) == 2 and not placement.are_partners(*copies.complete)
        if target and (
            is_stray
            or (2 * promised[target] + size) * capacity[source] < (2 * promised[source] - size) * capacity[target]
        ):
            moves[disk] = ReplicaMove(source=source, target=target)
            class_loads.add([target], size, by_class)
            space.add(target, copies, by_class)
            moved = int(size * _filled(servers[source].total_bytes - free[source], promised[source]))
            promised[source], promised[target] = promised[source] - size, promised[target] + size
            free[source], free[target] = free[source] + moved, free[target] - moved
    return moves


def plan_share(placement: Placement, pool: str) -> Rebalance | None:
    """Return a rebalance if a server has less than half of its share, as it has when it is new or was replaced."""
    servers, promised = placement.places.active(pool), placement.loads(pool).promised
    average = promised.total() / max(1, sum(server.total_bytes for server in servers.values()))
    needy = {name for name, server in servers.items() if promised[name] < average * server.total_bytes / 2}
    moves = {disk: move for disk, move in plan_rebalance(placement, pool).items() if move.target in needy}
    targets = ", ".join(sorted({move.target for move in moves.values()}))
    return Rebalance(pool=pool, moves=moves, reason=f"too few replicas are on {targets}") if moves else None


def plan_relief(placement: Placement, pool: str, excluded: Container[str] = ()) -> Rebalance | None:
    """Return the move of one replica off the fullest drive that can be relieved. The ``excluded`` disks stay.

    The target stays clearly below the level of the source, so the replica moves again only if data grows.
    """
    servers = placement.places.active(pool)
    crowded = [
        (server, it) for server in servers.values() if not server.moving for it in server.file_systems if it.level
    ]
    for server, usage in sorted(crowded, key=lambda each: each[1].free_bytes / each[1].total_bytes):
        for disk, target in _relieving_moves(placement, server, usage):
            if disk not in excluded:
                moves = {disk: ReplicaMove(source=server.name, target=target)}
                return Rebalance(pool=pool, moves=moves, reason=f"{usage.mount} on {server.name} is nearly full")
    return None


def _relieving_moves(placement: Placement, server: DiskServer, usage: FileSystemUsage) -> Iterator[tuple[str, str]]:
    """Yield disks with their targets. The smallest one that frees enough comes first, or else the largest."""
    servers, loads = placement.places.active(server.pool), placement.loads(server.pool)
    level = min(usage.level, Fullness.BACKFILLFULL)
    leaving = (disk for disk, it in placement.places.copies.items() if server.name not in (*it.complete, it.joining))
    excess = MOVE_SLACK * usage.margins[Fullness.NEARFULL] - usage.free_bytes - sum(map(usage.freed_by, leaving))
    space = SpaceLedger(servers, level, MOVE_SLACK, snapshots=True)
    # The server itself moves whatever fits on another of its drives.
    local_room = max(it.room(level, MOVE_SLACK) for it in server.file_systems if it.classes == usage.classes)
    disks = [
        (usage.freed_by(copies.disk), copies, spec)
        for copies, spec, host in _movable(placement, server.pool)
        if excess > 0 and server.name in copies.complete and usage.replicas.get(copies.disk, 0) > local_room
        if usage.is_relieved_by(copies.disk)
        if not (spec.local_disk and placement.machines[server.name] == host)
    ]
    for _, copies, spec in sorted(disks, key=lambda each: (each[0] < excess, abs(each[0] - excess))):
        targets = [
            name
            for name in _targets(placement, copies, spec, server.name, space)
            if servers[name].file_systems and not loads.exceeds_limit(servers[name], promised_bytes(spec, copies))
            if not loads.exceeds_class_limit(servers[name], promised_by_class(spec, copies))
        ]
        if targets:
            yield (
                copies.disk,
                max(targets, key=lambda it: (_is_partner(placement, copies, server.name, it), space.room(it))),
            )


def _movable(placement: Placement, pool: str) -> Iterator[tuple[Copies, VmSpec, str]]:
    """Yield the disks that have all their replicas, each with its VM's spec and host."""
    servers = placement.places.active(pool)
    for copies in placement.places.of(pool).values():
        vm = placement.inventory.vms.get(copies.vm)
        healthy = len(copies.complete) == placement.wanted(copies.vm) and servers.keys() >= set(copies.complete)
        if vm and vm.spec and vm.spec.uuid == copies.uuid and not vm.spec.deleted and healthy and not copies.joining:
            yield copies, vm.spec, vm.owner.host if vm.owner else ""


def _targets(placement: Placement, copies: Copies, spec: VmSpec, source: str, space: SpaceLedger) -> list[str]:
    """Return the servers that could take over the replica on ``source``."""
    taken = {placement.machines[name] for name in copies.complete if name != source}
    return [
        name
        for name, server in placement.places.active(copies.pool).items()
        if name != source and placement.machines[name] not in taken and not placement.is_drained(name)
        if placement.keeps_spread(copies, source, name) and placement.accepts(server, spec)
        if placement.suits(server, spec) and space.fits(name, copies, promised_by_class(spec, copies))
    ]


def _is_partner(placement: Placement, copies: Copies, source: str, target: str) -> bool:
    """Return whether the replica on ``source`` would be beside a partner after its move, or is the only one."""
    return not copies.synced or any(placement.are_partners(it, target) for it in copies.complete if it != source)


def _filled(used_bytes: int, promised: int) -> float:
    """Estimate the allocated share of a server's thin disks."""
    return min(1.0, max(0, used_bytes) / max(1, promised))


async def read_placement(client: Client) -> Placement:
    """Read the records that placement depends on, at one revision. Raises `ClientError`."""
    return placement_in(await read_prefixes(client, *PREFIXES))


def placement_in(view: View) -> Placement:
    """Return the placement of the records below `PREFIXES`, including the disks in the trash."""
    return Placement(InventoryReader(with_trash=True).read(view), replica_status_in(view, with_trash=True))
