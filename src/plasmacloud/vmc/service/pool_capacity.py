"""The overcommit check for new and growing disks, the space check for restores, and rebalance requests."""

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_size
from plasmacloud.common.tasks.records import new_task
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.quotas import with_image_sizes
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import REBALANCES, Rebalance, ReplicaMove
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.service.disk_tally import DiskTally
from plasmacloud.vmc.storage.shared.disks.drive_classes import can_store, class_capacity, offered_classes
from plasmacloud.vmc.storage.shared.disks.placement import Placement, promised_by_class, promised_bytes
from plasmacloud.vmc.tasks.goals import RebalanceGoal, record_request

if TYPE_CHECKING:
    from plasmacloud.client import Client

POOL_ALLOCATIONS: Final = store_keys.POOL_ALLOCATIONS
"""The prefix of one key per pool, which every request that takes capacity of the pool compares and writes."""


class PoolFull(PlasmaError):
    """A pool has no capacity for a new or larger disk. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


def judge_capacity(now: Placement, specs: Iterable[VmSpec], tally: DiskTally | None = None) -> list[str]:
    """Refuse new, larger or more replicated disks that would exceed their pool's limit, and return warnings.

    A change that needs no more space always passes. A ``tally`` from earlier checks saves work. Raises `PoolFull`.
    """
    changed = list(specs)
    needy = [spec for spec in changed if needs_capacity(now, spec) and now.places.active(spec.pool)]
    then = _with_specs(now, changed, tally) if needy else now
    for spec in (each for each in needy if _begins_restore(now, each)):
        _judge_restore(then, spec)
    warnings = (warning for spec in needy for warning in (*_judge(then, spec), *_judge_classes(now, then, spec)))
    return list(dict.fromkeys(warnings))


def count_admitted(now: Placement, specs: Sequence[VmSpec]) -> int:
    """Return how many of these new VMs `judge_capacity` would admit in turn. They have one pool and no drive class."""
    try:
        judge_capacity(now, specs[:1])
    except PoolFull:
        return 0
    if not specs or not (servers := now.places.active(specs[0].pool)):
        return len(specs)
    before, size_bytes = _with_specs(now, ()), promised_bytes(specs[0], None)
    loads, shared = before.loads(specs[0].pool), [name for name, it in servers.items() if it.backend]
    slots = Counter[str]()  # by machine. Placing thousands of disks takes seconds, so they bound the answer first.
    for name, server in servers.items():
        left = max(0, server.total_bytes * loads.overcommit - loads.promised[name]) // size_bytes
        if before.accepts(server, specs[0]):
            slots[before.machines[name]] += int(left) if server.total_bytes else len(specs)
    replicas = min(_with_specs(now, specs[:1]).wanted(specs[0].name), len(slots))
    if not shared and replicas:
        hosts = now.inventory.hosts
        usable = sorted(count for name, count in slots.items() if name not in hosts or not hosts[name].closed)
        if sum(usable[: max(0, len(usable) - replicas + 1)]) >= replicas * len(specs):
            return len(specs)  # In any order, enough machines remain below the limit.
        specs = specs[: slots.total() // replicas]
    then = _with_specs(now, specs)
    for count, spec in enumerate(specs):
        chosen = then.order(spec.name)[: then.wanted(spec.name)]
        loads.add(shared or chosen, size_bytes)
        if not chosen or any(loads.exceeds_limit(servers[name], 0) for name in chosen):
            return count
    return len(specs)


def needs_capacity(now: Placement, spec: VmSpec) -> bool:
    """Return whether writing the spec would add, enlarge or further replicate a disk, or give it a class."""
    old, copies = now.inventory.vms.get(spec.name), now.copies_of(spec.name)
    if old is None or old.spec is None or old.spec.uuid != spec.uuid:
        return True
    pool = now.inventory.pools.get(spec.pool)
    after, before = (promised_bytes(with_image_sizes(each, pool), copies) for each in (spec, old.spec))
    alone = Placement(
        msgspec.structs.replace(now.inventory, vms={spec.name: Vm(name=spec.name, spec=spec)}), now.places
    )
    more_replicas = spec.replicas != old.spec.replicas and alone.wanted(spec.name) > now.wanted(spec.name)
    has_new_class = bool(spec.drive_classes.items() - old.spec.drive_classes.items())
    return after > before or more_replicas or has_new_class or _begins_restore(now, spec)


def _begins_restore(now: Placement, spec: VmSpec) -> bool:
    """Return whether writing the spec would request a live restore that needs space."""
    old = now.inventory.vms.get(spec.name)
    is_known = old is not None and old.spec is not None and old.spec.last_rollback == spec.last_rollback
    return not is_known and bool(spec.rollback and now.places.awaited_bytes(spec))


def check_live_restore(now: Placement, spec: VmSpec) -> None:
    """Raise `PoolFull` unless the live restore that a spec requests fits on every replica."""
    _judge_restore(_with_specs(now, [spec]), spec)


def _judge_restore(then: Placement, spec: VmSpec) -> None:
    own, awaited = then.places.awaited_bytes(spec), then.loads(spec.pool).awaited
    copies = then.copies_of(spec.name)
    holders = {*then.order(spec.name)[: then.wanted(spec.name)], *(copies.complete if copies else ())}
    for server in sorted(holders & then.places.servers.keys() or then.places.active(spec.pool)):
        others = {name: max(0, awaited[server, name] - size) for name, size in own.items()}
        _check_room(then, server, own, others)


def check_upload(now: Placement, pool: str, servers: Iterable[str], size_bytes: int) -> None:
    """Raise `PoolFull` if an upload would take space that these servers have promised to other restores."""
    for server in servers:
        if promised_size := now.loads(pool).awaited[server, ""]:
            _check_room(now, server, {"": size_bytes}, {"": promised_size})


def _check_room(placement: Placement, name: str, needed: Mapping[str, int], promised: Mapping[str, int]) -> None:
    server, space = placement.places.servers[name], SpaceLedger(placement.places.servers)
    for drive_class, size_bytes in sorted(needed.items()):
        if drive_class and not any(drive_class in usage.classes for usage in server.file_systems):
            continue  # The disk uses other drives.
        room = space.room(name, drive_class) if server.file_systems else server.free_bytes
        if server.total_bytes and 0 < size_bytes > room - promised[drive_class]:
            taken = f", of which {format_size(min(room, promised[drive_class]))} is promised to other restores"
            raise PoolFull(
                f"the restore needs {format_size(size_bytes)}, but the storage server {name} has only "
                f"{format_size(room)} free{drive_class and f' on {drive_class} drives'}"
                + taken
                * bool(promised[drive_class]),
                hint="free some space, or choose another pool",
            )


def _with_specs(now: Placement, specs: Iterable[VmSpec], tally: DiskTally | None = None) -> Placement:
    return (tally or DiskTally()).placement_with(now, {spec.name: spec for spec in specs})


def _judge(then: Placement, spec: VmSpec) -> Iterable[str]:
    servers, loads, wanted = then.places.active(spec.pool), then.loads(spec.pool), then.wanted(spec.name)
    if (pool := then.inventory.pools.get(spec.pool)) and pool.problem:
        raise PoolFull(f"the pool {spec.pool!r} is unavailable: {pool.problem}", hint="see `plasma pool list`")
    if all(server.full or server.problem for server in servers.values()):
        state = "full or failing" if any(server.problem for server in servers.values()) else "full"
        raise PoolFull(
            f"the pool {spec.pool!r} is {state}", hint="free up space or add a server; see `plasma pool list`"
        )
    chosen = [servers[name] for name in then.order(spec.name)[:wanted]]
    for server in chosen:
        promised = f"{format_size(loads.promised[server.name])} of disks on {format_size(server.total_bytes)}"
        if loads.exceeds_limit(server, 0):
            raise PoolFull(
                f"the disk of {spec.name} does not fit in the pool {spec.pool!r}: its server {server.name} would have "
                f"{promised}, and the overcommit limit is {loads.overcommit:g} times the capacity",
                hint="choose a smaller disk, add a server, or raise the limit with `plasma pool set --overcommit`",
            )
        if 0 < server.total_bytes < loads.promised[server.name]:
            yield f"the storage server {server.name} is overcommitted: it has {promised}"
    if chosen and len(chosen) < wanted and (spec.replicas or len(servers) > len(chosen)):
        yield f"the disk of {spec.name} gets only {len(chosen)} of {wanted} replicas; see `plasma pool list`"


def _judge_classes(now: Placement, then: Placement, spec: VmSpec) -> Iterable[str]:
    """Refuse a disk that asks for more of a drive class than its servers have."""
    old, copies = now.inventory.vms.get(spec.name), now.copies_of(spec.name)
    before = promised_by_class(old.spec, copies) if old and old.spec and old.spec.uuid == spec.uuid else None
    after = promised_by_class(spec, copies)
    growing = {name for name in after if before is None or name not in before or after[name] > before[name]}
    servers, loads = then.places.active(spec.pool), then.loads(spec.pool)
    offered, hint = offered_classes(servers.values()), "see `plasma pool drive list`"
    for name in sorted(growing - offered):
        problem = f"the pool {spec.pool!r} has no drive of the class {name!r}"
        if before is not None or not is_copy(spec):  # A backup must be restorable on other hardware.
            raise PoolFull(problem, hint=f"its classes: {', '.join(sorted(offered))}" if offered else hint)
        yield f"{problem}, so {spec.name} uses other drives"
    if not growing & offered:
        return
    chosen = [servers[name] for name in then.order(spec.name)[: then.wanted(spec.name)]]
    if not chosen or not all(can_store(server, growing & offered) for server in chosen):
        classes = " and ".join(sorted(after.keys() & offered))
        raise PoolFull(
            f"too few servers have free space on {classes} drives for the replicas of {spec.name}", hint=hint
        )
    for server, name in itertools.product(chosen, sorted(growing & offered)):
        is_counted = copies is None or server.name in (*copies.complete, copies.joining) or then.is_short(copies)
        promised_size = loads.promised_in_class[server.name, name] + (0 if is_counted else after[name])
        capacity = class_capacity(server, name)
        promised = f"{format_size(promised_size)} of disks on {format_size(capacity)} of {name} drives"
        if promised_size > capacity * loads.overcommit:
            raise PoolFull(
                f"the disk of {spec.name} does not fit in the pool {spec.pool!r}: its server {server.name} would have "
                f"{promised}, and the overcommit limit is {loads.overcommit:g} times the capacity",
                hint="choose a smaller disk or another class, or add a drive",
            )
        if promised_size > capacity:
            yield f"the storage server {server.name} is overcommitted: it has {promised}"


async def start_rebalance(client: "Client", pool: str, moves: dict[str, ReplicaMove]) -> None:
    """Ask a pool's servers to carry out these moves, in place of any earlier rebalance."""
    await client.put(REBALANCES + pool, msgspec.json.encode(Rebalance(pool=pool, moves=moves)))
    goal = RebalanceGoal({disk: move.target for disk, move in moves.items()})
    await record_request(client, new_task("rebalance", pool, "pool"), goal, "rebalance requested")


async def cancel_rebalance(client: "Client", pool: str) -> None:
    """Stop a pool's rebalance. Replicas that have moved stay where they are."""
    await client.delete(REBALANCES + pool)
