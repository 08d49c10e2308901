"""Long-running tasks.

Tasks are not stored, but derived from the difference between desired and observed state. A task therefore cannot be
lost when its client exits, or be left behind when the work is done. Work that one process does by itself, such as a
backup, is the exception: that process reports it in a record on a lease.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import ClientError, KeyValue
from plasmacloud.vmc.controller.drain import progress
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.replica_status import ReplicaStatus, read_replica_status
from plasmacloud.vmc.service import hosts, vms
from plasmacloud.vmc.service.moving import plan as move_plan
from plasmacloud.vmc.service.moving.staging import cancel_move
from plasmacloud.vmc.service.pool_capacity import cancel_rebalance
from plasmacloud.vmc.service.vm_state import reason_of, state_of
from plasmacloud.vmc.storage.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

REPORTED: Final = "/plasmacloud/vmc/tasks/v1/"
_REPORT_S: Final = 2.0
_LEASE_S: Final = 15
_KINDS: Final = {
    **dict.fromkeys(("new", "waiting", "fencing", "starting"), "start"),
    "migrating": "migrate",
    "stopping": "stop",
    "deleting": "delete",
}
"""The kind of task for each VM state."""
_MOVING: Final = (Cause.MIGRATED.value, Cause.HOST_DRAINED.value, Cause.HOST_UNHEALTHY.value)


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A running task.

    ``id`` is ``KIND/SUBJECT``. ``subject`` is a host for a drain, a pool for a rebalance, a job or machine for a
    backup, and otherwise a VM. ``says`` describes its progress.
    """

    id: str
    kind: str
    subject: str
    says: str
    cancellable: bool


def find_tasks(inventory: Inventory, disks: ReplicaStatus) -> list[Task]:
    """Return all running tasks, sorted by ID."""
    found = (*_of_vms(inventory), *_of_hosts(inventory), *_of_disks(disks), *_of_pools(inventory, disks))
    return sorted((*found, *_of_moves(inventory, disks)), key=lambda task: task.id)


def _task(kind: str, subject: str, says: str, *, cancellable: bool = False) -> Task:
    return Task(id=f"{kind}/{subject}", kind=kind, subject=subject, says=says, cancellable=cancellable)


def _of_vms(inventory: Inventory) -> Iterator[Task]:
    for vm in inventory.vms.values():
        state = state_of(vm, inventory)
        if kind := _KINDS.get(state):
            says, cancellable = reason_of(vm, inventory) or state, kind in ("start", "migrate")
            if vm.owner is not None and vm.owner.cause in _MOVING and state in ("fencing", "starting"):
                kind, cancellable = "migrate", False
            yield _task(kind, vm.name, says, cancellable=cancellable)


def _of_hosts(inventory: Inventory) -> Iterator[Task]:
    for host in inventory.hosts.values():
        if host.closed:
            so_far = progress(inventory, host.name, ())
            if left := [*so_far.leaving, *so_far.staying]:
                yield _task("drain", host.name, f"VMs still to move: {', '.join(left)}", cancellable=True)


def _of_disks(disks: ReplicaStatus) -> Iterator[Task]:
    for copies in disks.copies.values():
        if {copies.server, copies.joining} <= disks.servers.keys():
            yield _task("copy", copies.vm, disks.say(copies))


def _of_moves(inventory: Inventory, disks: ReplicaStatus) -> Iterator[Task]:
    for staging in move_plan.staging_specs(inventory):
        placement, copy = Placement(inventory, disks), inventory.vms[staging.name]
        name = move_plan.original_of(inventory, staging)
        says = f"the copy in the pool {staging.pool}: {move_plan.describe_disk(placement, copy)}"
        if name == staging.name:
            says = "its VM was deleted; cancel this task to delete the copy"
        elif move_plan.finished_copy(placement, copy):
            says = f"unfinished; resume it with `plasma vm move {name} --pool {staging.pool}`"
        yield _task("move", name, says, cancellable=True)


def _of_pools(inventory: Inventory, disks: ReplicaStatus) -> Iterator[Task]:
    placement = Placement(inventory, disks)
    for pool, plan in disks.rebalances.items():
        if left := placement.pending_moves(pool):
            says = f"{len(left)} of {len(plan.moves)} replicas still to move"
            if (disk := placement.turn(pool)) in left:
                says += f"; the disk of {disks.copies[disk].vm} is {disks.say(disks.copies[disk])}"
            yield _task("rebalance", pool, says, cancellable=True)


async def read_tasks(client: "Client") -> list[Task]:
    """Read the running tasks. Raises `ClientError`."""
    derived = find_tasks(await vms.read_inventory(client), await read_replica_status(client))
    return reported_tasks(await client.get(REPORTED, prefix=True)) + derived


def reported_tasks(stored: Iterable[KeyValue]) -> list[Task]:
    """Return the tasks that `reporting` has published among these records."""
    return [msgspec.json.decode(each.value, type=Task) for each in stored if each.key.startswith(REPORTED.encode())]


@contextlib.asynccontextmanager
async def reporting(client: "Client", kind: str, subject: str, describe: Callable[[], str]) -> AsyncIterator[None]:
    """Show the block as a task, once it has run for a moment. ``describe`` returns its progress."""
    key = REPORTED + secrets.token_hex(8)

    async def publish() -> None:
        while True:
            await asyncio.sleep(_REPORT_S)
            with contextlib.suppress(ClientError):  # The work continues while the store is away.
                async with client.lease(_LEASE_S) as lease:
                    while True:
                        await client.put(key, msgspec.json.encode(_task(kind, subject, describe())), lease=lease.id)
                        await asyncio.sleep(_REPORT_S)

    publisher = asyncio.create_task(publish())
    try:
        yield
    finally:
        await cancel_all(publisher)


async def cancel(client: "Client", task: Task, tls: "TlsFiles | None" = None) -> None:
    """Stop a starting VM, a migration, a move, a drain or a rebalance. Raises `VmError` or `ClientError`."""
    if not task.cancellable:
        raise vms.VmError(f"{task.id} cannot be cancelled", hint=f"plasma task watch {task.id}")
    if task.kind == "drain":
        await hosts.undrain(client, task.subject)
    elif task.kind == "rebalance":
        await cancel_rebalance(client, task.subject)
    elif task.kind == "move":
        await cancel_move(client, task.subject, tls)
    elif task.kind == "migrate":
        await vms.stay(client, task.subject)
    else:
        await vms.stop(client, task.subject)
