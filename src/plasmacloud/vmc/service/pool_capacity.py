"""The overcommit check for new and growing disks, and rebalance requests."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_size
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import REBALANCES, Rebalance, ReplicaMove
from plasmacloud.vmc.storage.placement import Placement, promised_bytes
from plasmacloud.vmc.storage.placement_rebalance import read_placement

if TYPE_CHECKING:
    from plasmacloud.client import Client


class PoolFull(PlasmaError):
    """A pool has no capacity for a new or larger disk. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


async def check_capacity(client: "Client", *specs: VmSpec) -> list[str]:
    """Check specs that are about to be written, and return warnings. Raises `PoolFull` or `ClientError`."""
    return judge_capacity(await read_placement(client), specs)


def judge_capacity(now: Placement, specs: Iterable[VmSpec]) -> list[str]:
    """Refuse new, larger or more replicated disks that would exceed their pool's limit, and return warnings.

    A change that needs no more space always passes. Two concurrent requests may together exceed the limit.
    """
    vms, changed = dict(now.inventory.vms), list(specs)
    for spec in changed:
        vms[spec.name] = msgspec.structs.replace(vms.get(spec.name, Vm(name=spec.name)), spec=spec)
    then = Placement(msgspec.structs.replace(now.inventory, vms=vms), now.places)
    needy = [spec for spec in changed if _needs_more(now, then, spec) and now.places.active(spec.pool)]
    return list(dict.fromkeys(warning for spec in needy for warning in _judge(then, spec)))


def _needs_more(now: Placement, then: Placement, spec: VmSpec) -> bool:
    old, copies = now.inventory.vms.get(spec.name), then.copies_of(spec.name)
    if old is None or old.spec is None or old.spec.uuid != spec.uuid:
        return True
    grows = promised_bytes(spec, copies) > promised_bytes(old.spec, copies)
    return grows or then.wanted(spec.name) > now.wanted(spec.name)


def _judge(then: Placement, spec: VmSpec) -> Iterable[str]:
    servers, loads, wanted = then.places.active(spec.pool), then.loads(spec.pool), then.wanted(spec.name)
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
                hint="choose a smaller disk, add a server, or raise the limit with `plasma pool serve --overcommit`",
            )
        if 0 < server.total_bytes < loads.promised[server.name]:
            yield f"the storage server {server.name} is overcommitted: it has {promised}"
    if chosen and len(chosen) < wanted and (spec.replicas or len(servers) > len(chosen)):
        yield f"the disk of {spec.name} gets only {len(chosen)} of {wanted} replicas; see `plasma pool list`"


async def start_rebalance(client: "Client", pool: str, moves: dict[str, ReplicaMove]) -> None:
    """Ask a pool's servers to carry out these moves, in place of any earlier rebalance."""
    await client.put(REBALANCES + pool, msgspec.json.encode(Rebalance(pool=pool, moves=moves)))


async def cancel_rebalance(client: "Client", pool: str) -> None:
    """Stop a pool's rebalance. Replicas that have moved stay where they are."""
    await client.delete(REBALANCES + pool)
