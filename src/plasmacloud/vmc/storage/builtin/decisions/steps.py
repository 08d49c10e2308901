"""Decides the next replication step of a storage server for one disk. This is a pure function.

The primary exports the disk to hosts. It forwards each write and flush to the in-sync secondaries, and acknowledges it
when all have completed it. The `Copies` record names them. It changes only by compare-and-swap, so of two servers that
disagree, one fails. The order of the steps ensures that no acknowledged write is lost:

- **Losing a secondary:** the primary commits "not in sync" first, and then removes the mirror. Until then the guest's
  writes wait. A primary whose commit fails has been replaced, and its writes are never acknowledged.
- **Takeover:** a secondary commits itself as the primary only while it is in sync. It then closes the export that
  receives the old primary's writes, flushes, and exports the disk. A primary may also commit this handover.
- **Terms:** a primary that has taken over or restarted commits a new term. The other secondaries stay in sync, so it
  opens no export until each of them has a mirror or has been dropped. The resync of such a mirror only removes the
  differences that unacknowledged or unflushed writes have left.
- **In sync** is committed when the resync is complete. Before that, the primary records in the disk's metadata that
  another server may take over, so after a restart it serves the disk only after a commit of its own.
- **Power cut:** a secondary that lost power still has every flushed write, so it may take over. The guest is restarted,
  because it relies on unflushed writes that are gone. To avoid that, a primary that lost power hands over to a
  secondary that did not.
- **Disk faults:** a server whose disk fails, hangs or is full gives up its replica, whichever role it has, but only to
  another one that is in sync. The replica comes back through a resync.
- **Lost checksums** are such a fault, but cost no data. So that replica takes over if its primary is lost, and derives
  new checksums from its data once no other in-sync replica responds. `files.provenance` says how the replicas that
  return are protected from that data, and verify it.
- **Interruptions:** a primary whose mirror broke in a network fault takes no step until the fault has ended or has been
  located. To reconnect, it disconnects its hosts and continues as after a restart, so the secondary stays in sync.
- **Network faults:** a primary that is poorly connected, or that the VM's host cannot reach, hands over.
- **Epochs:** each mirror uses an export that is named after an epoch and opened only once. So a write that was in
  flight on a broken connection cannot reach a later replica.
- **Moves** add the new replica before they drop the old one.

`phases` has the state table, and `primary_steps` has the primary's side of it.
These rules trust the record. `recovery_steps` checks it first against the histories that `history_steps` keeps.
Once the roles are settled, `plasmacloud.vmc.storage.shared.disks.steps` decides how the disk is exported to hosts.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions import primary_steps, recovery_steps
from plasmacloud.vmc.storage.builtin.decisions.history_steps import with_history
from plasmacloud.vmc.storage.builtin.decisions.phases import TABLE, Health, Phase, Role, Situation, assess
from plasmacloud.vmc.storage.builtin.decisions.state import (
    CloseIncoming,
    Commit,
    MirrorState,
    OpenIncoming,
    PoolView,
    ReplicaState,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.shared.disks import membership
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Remove, Vm


def next_step(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step, or None if there is nothing to do."""
    return judged(_choose(vm, disk, replica, server), vm, replica, server)


def judged(step: Step | None, vm: Vm, replica: ReplicaState, server: PoolView) -> Step | None:
    """Return the step unchanged, or a `Violation` if it is a commit that the invariants forbid."""
    if not isinstance(step, Commit):
        return step
    grounds = Grounds(
        may_delete=vm.may_be_removed,
        server=server.name,
        epoch=replica.epoch,
        history=replica.history,
        resynced=replica.mirrors_in(MirrorState.READY),
    )
    return judge(vm.name, vm.copies, step.copies if step.copies.holders else None, grounds) or step


def _choose(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    copies = vm.copies
    if (copies is not None and copies.deleted) or (vm.spec is not None and vm.spec.deleted):
        if copies is not None and recovery_steps.is_another_disk(copies, replica):
            return _delete_predecessor(vm, copies, server)
    elif vm.owner is not None and vm.spec is not None:
        if correction := recovery_steps.correct_record(vm, disk, replica, server):
            return correction
        if copies is not None and recovery_steps.is_suspended(copies, server):
            return recovery_steps.suspend(vm, copies, disk, replica, server)
    elif copies is not None and not recovery_steps.agrees(copies, replica):
        return None
    return with_history(follow_record(vm, disk, replica, server), vm, disk, replica, server)


def _delete_predecessor(vm: Vm, copies: Copies, server: PoolView) -> Step | None:
    """Finish the deletion of an earlier disk with this name, and keep the local files, which can then be adopted."""
    if copies.deleted:
        return follow_record(vm, DiskState(), ReplicaState(), server)
    if vm.owner is None or vm.owner.host:
        return None
    return Commit(membership.deleted(replace(copies, server=server.name)), takes_over=True)


def follow_record(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    """Return the step that the record asks for, without regard to the histories."""
    copies = vm.copies
    if copies is not None and copies.deleted and (vm.owner is None or copies.server != server.name):
        return _remove(copies, disk, replica, server)
    if vm.owner is None or vm.owner.generation < 1:
        return None
    if copies is None:
        return _claim(vm, disk, replica, server)
    if vm.may_be_removed and copies.server != server.name and _is_lost(copies, server) and server.leads:
        return Commit(membership.deleted(replace(copies, server=server.name)), takes_over=True)
    now = assess(vm, vm.owner, copies, disk, replica, server)
    return _STEP_OF[TABLE[now.role, now.health]](now)


def _claim(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    """Claim a disk that has no `Copies` record, because it is new or predates such records."""
    owner, spec, export = vm.owner, vm.spec, vm.export
    assert owner is not None
    published = export if export is not None and export.uuid == owner.uuid else None
    if published is not None and (
        published.disk_removed or (published.name and published.address != server.address and not disk.exists)
    ):
        return None  # The disk was deleted, or another server has it.
    here = spec is not None and spec.uuid == owner.uuid and spec.pool == server.pool
    chosen = server.order[0] == server.name if server.order else server.leads
    if not ((here and chosen) or (disk.exists and (server.leads or not replica.was_secondary))):
        return None
    epoch, volumes = replica.epoch + 1, {name: size for name, size in replica.sizes.items() if name != ROOT}
    claim = Copies(vm=vm.name, uuid=owner.uuid, pool=server.pool, epoch=epoch, term=epoch, server=server.name)
    return Commit(replace(claim, volumes=volumes, holders=(server.name,), original_name=vm.original_name))


def _follow(now: Situation) -> Step | None:
    copies, replica, name = now.copies, now.replica, now.server.name
    epoch, in_sync = copies.link_epoch(name), now.role is Role.SECONDARY
    if outdated := replica.incoming - {epoch}:
        return CloseIncoming(outdated)
    if in_sync and _is_lost(copies, now.server):
        if replica.epoch > copies.epoch:  # Without a history, only an operator can tell whether the replica is current.
            return Commit(membership.without(copies, [name]))
        return Commit(membership.handed_to(copies, name), takes_over=True) if now.has_flushed_writes else None
    if epoch > replica.epoch and copies.term and not replica.pausing:  # A primary commits a term before it connects.
        return OpenIncoming(epoch, copies.size_bytes, in_sync, keep_usable=not copies.synced)
    return None


def _leave(now: Situation) -> Step | None:
    """Leave the in-sync set. A secondary that has lost no data stays unless the primary can do without it."""
    if now.health is Health.AILING and not now.server.peer(now.copies.server).is_healthy:
        return _follow(now)
    if now.health is Health.UNVERIFIED:  # Without its mirror, the primary drops it, or else hands the disk to it.
        if now.replica.incoming:
            return CloseIncoming(now.replica.incoming)
        return _follow(now) if _is_lost(now.copies, now.server) else None
    return Commit(membership.without(now.copies, [now.server.name]))


def _idle(now: Situation) -> Step | None:
    if now.server.may_discard and is_surplus(now.copies, now.replica, now.server):
        return _remove(now.copies, now.disk, now.replica, now.server)
    return CloseIncoming(now.replica.incoming) if now.replica.incoming else None


def _reclaim(now: Situation) -> Commit:
    reclaimed = membership.in_new_term(replace(now.copies, epoch=now.replica.epoch), now.server.name, ())
    return Commit(replace(reclaimed, before=""), takes_over=True)


def is_surplus(copies: Copies, replica: ReplicaState, server: PoolView) -> bool:
    """Return whether this server holds an outdated replica of a disk that has all its replicas on live servers."""
    is_whole = len(copies.complete) >= server.wanted and all(server.peer(name).answers for name in copies.complete)
    is_settled = not (copies.before or copies.joining or copies.forced) and copies.epoch > replica.epoch
    return server.name in copies.holders and is_whole and is_settled


def _remove(copies: Copies, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    """Remove this server's replica. For a deleted VM this also happens if the server was down at the deletion."""
    if server.name not in copies.holders:
        return None
    if disk.open or replica.mirrors or replica.task:
        return StepDown(disk.open)
    if replica.incoming:
        return CloseIncoming(replica.incoming)
    if replica.sizes or disk.exists or disk.generation or replica.epoch:
        return None if disk.problem else Remove()
    left = tuple(name for name in copies.holders if name != server.name)
    return Commit(replace(copies, holders=left))


def _is_lost(copies: Copies, server: PoolView) -> bool:
    """Return whether the primary has lost its lease and has had time to register or return."""
    primary = server.peer(copies.server)
    return server.settled and not (server.holds or primary.address or primary.excused)


_STEP_OF: Final[dict[Phase, Callable[[Situation], Step | None]]] = {
    Phase.SERVING: primary_steps.serve,
    Phase.YIELDING: primary_steps.yield_or_serve,
    Phase.UNAVAILABLE: primary_steps.yield_or_report,
    Phase.TAKING_OVER: primary_steps.take_over,
    Phase.DECLINING: primary_steps.decline,
    Phase.ACCEPTING: primary_steps.accept_promotion,
    Phase.DELETING: primary_steps.delete,
    Phase.WAITING: primary_steps.await_real_primary,
    Phase.FOLLOWING: _follow,
    Phase.LEAVING: _leave,
    Phase.IDLE: _idle,
    Phase.STEPPING_DOWN: lambda now: StepDown(now.disk.open),
    Phase.RECLAIMING: _reclaim,
}
