"""The running tasks, which can be watched and cancelled.

The work of the cluster is derived from the difference between desired and observed state, so it is listed whichever
release has requested it. The work of single processes, such as a backup, comes from the task history.
"""

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import RequestRefused
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.vmc.controller.drain import progress
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service import hosts, vms
from plasmacloud.vmc.service.moving import plan as move_plan
from plasmacloud.vmc.service.moving.staging import cancel_move
from plasmacloud.vmc.service.pool_capacity import cancel_rebalance
from plasmacloud.vmc.service.task_history import read_running
from plasmacloud.vmc.service.visibility import sees_cluster, sees_vm
from plasmacloud.vmc.service.vm_state import reason_of, state_of
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.storage.shared.disks.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_KINDS: Final = {
    **dict.fromkeys(("new", "waiting", "fencing", "starting"), "start"),
    "migrating": "migrate",
    "stopping": "stop",
    "deleting": "delete",
}
"""The kind of task for each VM state."""
DERIVED_KINDS: Final = (
    *_KINDS.values(),
    "create",
    "restart",
    "failover",
    "evacuate",
    "relocate",
    "recover",
    "drain",
    "copy",
    "rebalance",
)
"""The kinds of recorded tasks whose work `find_tasks` lists."""
_MOVING: Final = (
    Cause.MIGRATED.value,
    Cause.HOST_DRAINED.value,
    Cause.HOST_RETURNED.value,
    Cause.REPAIRED.value,
    Cause.HOST_UNHEALTHY.value,
)


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A running task.

    ``id`` is ``KIND/SUBJECT``. ``subject`` is a VM or an image if ``in_project`` is set, and otherwise a host, a pool
    or a backup job. ``says`` describes its progress.
    """

    id: str
    kind: str
    subject: str
    says: str
    cancellable: bool
    in_project: bool = True


def find_tasks(inventory: Inventory, disks: ReplicaStatus) -> list[Task]:
    """Return all running tasks, sorted by ID."""
    found = (*_of_vms(inventory), *_of_hosts(inventory), *_of_disks(disks), *_of_pools(inventory, disks))
    return sorted((*found, *_of_moves(inventory, disks)), key=lambda task: task.id)


def _task(kind: str, subject: str, says: str, *, cancellable: bool = False) -> Task:
    return Task(
        id=f"{kind}/{subject}",
        kind=kind,
        subject=subject,
        says=says,
        cancellable=cancellable,
        in_project=kind not in ("drain", "rebalance"),
    )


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
        if host.drained:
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
            if disk := next((disk for disk in left if disks.copies[disk].joining), ""):
                says += f"; the disk of {disks.copies[disk].vm} is {disks.say(disks.copies[disk])}"
            yield _task("rebalance", pool, says, cancellable=True)


async def read_tasks(client: "Client", actor: Actor = UNRESTRICTED) -> list[Task]:
    """Read the running tasks that the actor may see. Raises `ClientError`."""
    inventory, replicas, _ = await read_cluster(client)
    derived = find_tasks(inventory, replicas)
    tasks = {task.id: task for task in derived if sees_task(actor, task)}
    return [*tasks.values(), *await read_recorded_tasks(client, actor)]


async def read_recorded_tasks(client: "Client", actor: Actor = UNRESTRICTED) -> list[Task]:
    """Read those running tasks that do not follow from the cluster's records, such as backups. Raises `ClientError`."""
    tasks: dict[str, Task] = {}
    with contextlib.suppress(RequestRefused):  # A user of the store may have no access to the history.
        for each in await read_running(client, actor):
            if each.kind not in DERIVED_KINDS:
                task = _task(each.kind, each.subject, each.message or "running")
                tasks.setdefault(task.id, msgspec.structs.replace(task, in_project=each.in_project))
    return list(tasks.values())


def sees_task(actor: Actor, task: Task) -> bool:
    """Return whether the actor may see a derived task. The progress of drains names the VMs of all projects."""
    return sees_vm(actor, task.subject) if task.in_project else sees_cluster(actor)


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
