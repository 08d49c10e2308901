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
  because it relies on unflushed writes that are gone.
- **Disk faults:** a server whose disk fails, hangs or is full gives up its replica, whichever role it has, but only to
  another one that is in sync. The replica comes back through a resync.
- **Interruptions:** a primary whose mirror broke in a network fault takes no step until the fault has ended or has been
  located. To reconnect, it disconnects its hosts and continues as after a restart, so the secondary stays in sync.
- **Network faults:** a primary that is poorly connected, or that the VM's host cannot reach, hands over.
- **Epochs:** each mirror uses an export that is named after an epoch and opened only once. So a write that was in
  flight on a broken connection cannot reach a later replica.
- **Moves** add the new replica before they drop the old one.

These rules trust the record. `recovery_steps` checks it first against the histories that `history_steps` keeps.
Once the roles are settled, `plasmacloud.vmc.storage.shared.disks.steps` decides how the disk is exported to hosts.
"""

import msgspec

from plasmacloud.vmc.model.records import Copies, Phase
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.builtin.decisions import recovery_steps
from plasmacloud.vmc.storage.builtin.decisions.history_steps import with_history
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    Commit,
    Detach,
    MirrorState,
    OpenIncoming,
    PoolView,
    ReplicaState,
    Share,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import (
    is_unfinished,
    is_usable,
    next_volume_step,
    recorded_sizes,
    with_volumes_left_on,
    with_volumes_of,
)
from plasmacloud.vmc.storage.shared.disks import membership, steps
from plasmacloud.vmc.storage.shared.disks.steps import Close, DiskState, Note, Remove, Vm


def next_step(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step, or None if there is nothing to do."""
    copies = vm.copies
    if not server.incarnation:
        return _follow_record(vm, disk, copy, server)
    if (copies is not None and copies.deleted) or (vm.spec is not None and vm.spec.deleted):
        if copies is not None and recovery_steps.is_another_disk(copies, copy):
            return _delete_predecessor(vm, copies, server)
    elif vm.owner is not None and vm.spec is not None:
        if correction := recovery_steps.correct_record(vm, disk, copy, server):
            return correction
        if copies is not None and recovery_steps.is_suspended(copies, server):
            return recovery_steps.suspend(vm, copies, disk, copy, server)
    elif copies is not None and not recovery_steps.agrees(copies, copy):
        return None
    return with_history(_follow_record(vm, disk, copy, server), vm, disk, copy, server)


def _delete_predecessor(vm: Vm, copies: Copies, server: PoolView) -> Step | None:
    """Finish the deletion of an earlier disk with this name, and keep the local files, which can then be adopted."""
    if copies.deleted:
        return _follow_record(vm, DiskState(), ReplicaState(), server)
    if vm.owner is None or vm.owner.host:
        return None
    return Commit(membership.deleted(msgspec.structs.replace(copies, server=server.name)), takes_over=True)


def _follow_record(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    copies = vm.copies
    if copies is not None and copies.deleted and (vm.owner is None or copies.server != server.name):
        return _remove(copies, disk, copy, server)
    if vm.owner is None or vm.owner.generation < 1:
        return None
    if copies is None:
        return _first(vm, disk, copy, server)
    if disk.exists and not (copies.deleted or copies.forced) and not is_usable(copies, disk, copy):
        disk = msgspec.structs.replace(disk, exists=False)
    if copies.server == server.name:
        return _serve(vm, copies, disk, copy, server)
    if vm.spec is not None and vm.spec.deleted and not vm.owner.host and _is_lost(copies, server) and server.leads:
        return Commit(membership.deleted(msgspec.structs.replace(copies, server=server.name)), takes_over=True)
    return _stand_by(copies, disk, copy, server)


def _first(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Claim a disk that has no `Copies` record, because it is new or predates such records."""
    owner, spec, export = vm.owner, vm.spec, vm.export
    assert owner is not None
    told = export if export is not None and export.uuid == owner.uuid else None
    if told is not None and (told.disk_removed or (told.name and told.address != server.address and not disk.exists)):
        return None  # The disk was deleted, or another server has it.
    here = spec is not None and spec.uuid == owner.uuid and spec.pool == server.pool
    chosen = server.order[0] == server.name if server.order else server.leads
    if not ((here and chosen) or (disk.exists and (server.leads or not copy.copied))):
        return None
    epoch, volumes = copy.epoch + 1, {name: size for name, size in copy.sizes.items() if name != ROOT}
    claim = Copies(vm=vm.name, uuid=owner.uuid, pool=server.pool, epoch=epoch, term=epoch, server=server.name)
    return Commit(
        msgspec.structs.replace(claim, volumes=volumes, holders=(server.name,), original_name=vm.original_name)
    )


# -- the primary ----------------------------------------------------------------------------------------------------


def _serve(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    assert vm.owner is not None
    if copies.deleted and copy.incoming:
        return CloseIncoming(copy.incoming)
    if copies.forced and not copies.deleted:
        return _accept_promotion(vm, copies, disk, copy, server)
    if copy.copied and copies.epoch < copy.epoch and not copies.deleted:
        # The store was restored to a time before this server was replaced, and the replica has no history.
        outdated = (
            f"the replica on {server.name} may be outdated; start the other servers, or run: {_promote(vm, server)}"
        )
        return _report_loss(vm, copies, outdated) if server.incarnation else None
    if handover := _give_up(vm, copies, disk, copy, server):
        return handover
    if copy.copied and not copies.deleted:
        if disk.exists and _has_flushed_writes(copies, copy):
            return _adopt(vm, copies, copy)
        damaged = f"the replica on {server.name} has lost data; {_other_sources(vm)}"
        if ROOT in copy.sizes and not copy.partial:
            damaged = _describe_partial_loss(vm, copy, server)
        return _hand_back(copies) or _report_loss(vm, copies, damaged)
    if ROOT in copy.sizes and not disk.exists and not copies.deleted and (copy.suspect or not disk.open):
        return StepDown(disk.open) if disk.open else _report_loss(vm, copies, _describe_partial_loss(vm, copy, server))
    if _awaits_secondaries(vm, copies, disk, copy, server):
        return None
    if repair := _yield_to_better_connected(copies, copy, server) or _settle_mirrors(copies, disk, copy, server):
        return repair
    if broken := {name for name, mirror in copy.mirrors.items() if mirror.state is MirrorState.BROKEN}:
        # No export may open now: a mirror that broke before it had linked a volume would not hold that volume's writes.
        return None if broken & server.interrupted else StepDown(disk.open, reconnects=True)
    told = vm.export
    if told is not None and disk.exists and told.uuid == copies.uuid and told.generation > disk.generation:
        return Note(told.generation)  # The previous primary has fenced all lower generations.
    move = _move(copies, copy, server)
    hands_over = isinstance(move, Commit) and move.takes_over
    step = steps.next_step(
        vm,
        disk,
        pool=server.pool,
        address=server.address,
        tls=server.tls,
        moving=hands_over and (not server.guest_is_idle or (told is not None and told.moving)),
        volumes=recorded_sizes(copies) | {ROOT: copies.size_bytes or copy.sizes.get(ROOT, 0)},
        volume_problem=copy.task_problem,
    )
    removes = isinstance(step, Remove) or (isinstance(step, steps.Write) and step.export.disk_removed)
    if removes and not copies.deleted:  # Even without local files: other replicas and the record wait for this.
        return Commit(membership.deleted(copies))
    if isinstance(step, steps.Make) and copies.size_bytes:
        # The disk has existed. A new one would be blank, and its resync would overwrite the secondary replica too.
        missing = f"the disk's file is missing on {server.name}; put it back, or {_other_sources(vm)}"
        return _report_loss(vm, copies, _describe_partial_loss(vm, copy, server) if ROOT in copy.sizes else missing)
    if isinstance(step, Close) and copy.mirrors:
        return Close(step.generations)  # The mirrors continue, so the files stay open.
    if (step is not None and not isinstance(step, steps.Open)) or copies.deleted or not disk.exists:
        return step
    # A generation that lost writes has been ended by now, so a resync cannot take them from under its guest.
    if attach := _attach(copies, copy, server):
        return attach
    if any(copy.mirrors[name].state is MirrorState.CONNECTING for name in copies.synced):
        return None
    spec = vm.spec if vm.spec is not None and vm.spec.uuid == copies.uuid and not vm.spec.deleted else None
    has_run = bool(disk.open or (vm.owner.host and vm.owner.phase is not Phase.FENCING and not copies.restoring))
    if volume_step := next_volume_step(spec, copies, copy, server, guest_has_run=has_run):
        return volume_step
    if step is not None and not has_run and is_unfinished(spec, copies, copy):
        status = copy.task or copy.task_problem or "replicating the volumes"
        if rollback_fails := bool(copies.restoring and copy.task_problem):
            status += f"; to cancel the rollback, which may be partly done: {_promote(vm, server)}"
        return steps.report_problem(vm, status, rollback_fails=rollback_fails)
    if step is not None:
        return step
    if move is not None and (server.guest_is_idle or not hands_over):
        return move
    return _replicate(copies, copy, server)


def _awaits_secondaries(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> bool:
    """Return whether an unexported disk waits for in-sync secondaries that may be starting together with this server.

    Once dropped, they could neither take over nor outvote damage on this server: a resync would overwrite them.
    """
    assert vm.owner is not None
    if disk.open or server.linked.issuperset(copies.synced):
        return False
    has_just_started = server.starting and copy.term != copies.term and not copies.deleted
    return has_just_started or (server.holds and not vm.owner.host)


def _accept_promotion(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Serve an outdated replica as the operator has ordered. The guest has seen newer data, so it must restart."""
    assert vm.owner is not None
    if copy.partial or not disk.exists:
        return _report_loss(vm, copies, f"the replica on {server.name} is incomplete; {_other_sources(vm)}")
    if disk.open or copy.mirrors:
        return StepDown(disk.open)
    if copy.copied or copy.suspect or copy.epoch != copies.epoch:
        return None if copy.pausing else Adopt(copy.incoming, copies.epoch, 0, vm.owner.generation, forced=True)
    is_newer = server.name in copies.diverged
    accepted = with_volumes_of(copy, copies, vm.spec) if is_newer else with_volumes_left_on(copy, copies)
    return Commit(msgspec.structs.replace(accepted, forced=False))


def _describe_partial_loss(vm: Vm, copy: ReplicaState, server: PoolView) -> str:
    if copy.suspect:
        problem = f"the replica on {server.name} is an older copy, or its metadata is unreadable;"
    elif copy.failed:
        problem = f"the replica on {server.name} has lost data;"
    else:
        problem = f"a volume's file is missing or truncated on {server.name}; put it back,"
    return f"{problem} restore a backup, or continue with what is left: {_promote(vm, server)}"


def _promote(vm: Vm, server: PoolView) -> str:
    return f"plasma pool promote {vm.name} --server {server.name} --accept-data-loss"


def _other_sources(vm: Vm) -> str:
    return f"restore a backup, or continue from an older replica: plasma pool promote {vm.name} --accept-data-loss"


def _report_loss(vm: Vm, copies: Copies, problem: str) -> Step | None:
    """Tell the user that the disk cannot be served. Its VM can still be deleted."""
    if vm.spec is not None and vm.spec.deleted and vm.owner is not None and not vm.owner.host:
        return Commit(membership.deleted(copies))
    return steps.report_problem(vm, problem, data_missing=True)


def _give_up(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Hand the disk to an in-sync secondary if the local disk is in trouble."""
    has_lost_data = copy.failed or not disk.exists or _is_older_copy(vm, copies, disk, copy)
    if not (has_lost_data or copy.ailing or server.name in server.failing):
        return None
    broken = {name for name, mirror in copy.mirrors.items() if mirror.state is MirrorState.BROKEN}
    healthy = [name for name in copies.synced if name in server.linked - server.failing - broken]
    for name in _best_first(healthy or (list(copies.synced) if has_lost_data else []), server):
        handed = membership.handed_to(copies, name)
        return Commit(msgspec.structs.replace(handed, before=copies.before) if copy.copied else handed, takes_over=True)
    return None


def hand_over_unloaded(copies: Copies, server: PoolView) -> Commit | None:
    """Give up a primary replica that cannot be loaded, as its secondary would enforce if this server were down.

    Nothing is known about the local files, so the record of a restored store is left to the other replicas.
    """
    is_restored = copies.awaited or copies.store_id not in (0, server.store_id)
    if copies.server != server.name or is_restored or server.holds:
        return None
    pinned = msgspec.structs.replace(copies, history=copies.known_history)
    healthy = [name for name in copies.synced if name in server.alive and name not in server.failing]
    return Commit(membership.handed_to(pinned, healthy[0]), takes_over=True) if healthy else None


def _yield_to_better_connected(copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Hand the disk to an in-sync secondary if the network is at fault on this side.

    The mirror may be broken: its secondary has every acknowledged write for as long as the record calls it in sync.
    """
    if server.name in server.poorly_connected:
        better = server.well_connected
    elif server.host_reaches.get(server.name) is False:
        better = frozenset(name for name, reaches in server.host_reaches.items() if reaches) - server.poorly_connected
    else:
        return None
    if copy.term != copies.term or server.holds:
        return None
    broken = {name for name, mirror in copy.mirrors.items() if mirror.state is MirrorState.BROKEN}
    unfit = server.failing | (server.linked & broken) - server.reconnectable  # The network is not their problem.
    for name in sorted(copies.synced, key=lambda name: not server.host_reaches.get(name, True)):
        if name in better and name in server.alive and name not in unfit:
            return Commit(membership.handed_to(copies, name), takes_over=True)
    return None


def _is_older_copy(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState) -> bool:
    """Return whether the primary's directory has gone back in time.

    A primary records each generation before it publishes it. Only one that is taking over may be behind the record.
    """
    published = vm.export.generation if vm.export is not None and vm.export.uuid == copies.uuid else 0
    return published > disk.generation and not (copy.copied or copies.before)


def _has_flushed_writes(copies: Copies, copy: ReplicaState) -> bool:
    """Return whether a replica that was in sync still has everything that a guest has flushed."""
    return not copy.failed and (copy.intact or copies.durable)


def _adopt(vm: Vm, copies: Copies, copy: ReplicaState) -> Adopt | None:
    """Return the promotion step. A generation that is still being fenced has no unflushed writes to lose.

    It has either written nothing, or belongs to a migrating guest that has flushed.
    """
    assert vm.owner is not None
    cut_off = vm.export.generation if vm.export is not None and vm.export.name else 0
    may_go_on = copy.intact or vm.owner.phase is Phase.FENCING
    step = Adopt(copy.incoming, copies.epoch, cut_off, 0 if may_go_on else vm.owner.generation)
    return None if copy.pausing else step


def _hand_back(copies: Copies) -> Commit | None:
    """Return the disk to the old primary because this replica has lost writes.

    The disk has not been opened here yet, so the old primary still has everything.
    """
    if not copies.before:
        return None
    back = membership.in_new_term(copies, copies.before, copies.synced)
    return Commit(msgspec.structs.replace(back, before=""), takes_over=True)


def _settle_mirrors(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Drop the secondaries that have no working mirror and will get none, and then remove the mirrors of those."""
    if copy.term != copies.term and (copy.shared or copies.replica) and not copies.deleted:
        # In any other case the record may be from a restored store, and call a secondary in sync that is not.
        has_been_silent = copy.shared and not disk.open and not copy.mirrors
        return Commit(membership.in_new_term(copies, server.name, copies.synced if has_been_silent else ()))
    epochs = {name: copies.link_epoch(name) for name in membership.secondaries(copies)}

    def is_kept(name: str) -> bool:
        mirror = copy.mirrors.get(name)
        if mirror is not None and mirror.epoch == epochs[name]:
            may_reconnect = name in server.reconnectable and not copy.task
            may_recover = name in copies.synced and (name in server.interrupted or may_reconnect)
            return mirror.state is not MirrorState.BROKEN or may_recover
        return name in server.alive and copy.fresh.get(name) == epochs[name]

    if lost := [name for name in epochs if not is_kept(name)]:
        return Commit(membership.without(copies, lost))
    return next((Detach(name) for name, mirror in copy.mirrors.items() if mirror.epoch != epochs.get(name)), None)


def _attach(copies: Copies, copy: ReplicaState, server: PoolView) -> Attach | None:
    for name in membership.secondaries(copies):
        if name not in copy.mirrors:
            return Attach(copies.link_epoch(name), name, server.alive[name], name in copies.synced)
    return None


def _replicate(copies: Copies, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step towards the wanted number of replicas, for a disk that is already exported."""
    if copies.joining:
        if copy.mirrors[copies.joining].state is not MirrorState.READY:
            return _overtake_full_copy(copies, copy, server)
        return Commit(membership.with_joining_in_sync(copies)) if copy.shared else Share(shared=True)
    if len(copies.complete) < server.wanted and (step := _add_best(copies, copy, server)):
        return step
    if copies.before:
        return Commit(msgspec.structs.replace(copies, before=""))
    return Share(shared=False) if copy.shared and not copies.synced and not copy.pausing else None


def _add_best(copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Begin a resync for a disk that lacks a replica. A full copy is the last resort."""
    may_rebuild = len({*copies.complete, *server.expected}) < server.wanted
    for name in sorted(server.order, key=lambda name: (name not in server.outdated, name in server.poorly_connected)):
        if name not in copies.complete and (may_rebuild or name in server.outdated | server.expected):
            if name in server.unprobed:
                return None  # Otherwise the fastest probe would decide the placement.
            if step := _add(name, copies, copy, server):
                return step
    return None


def _overtake_full_copy(copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Abandon a full copy in favour of a replica that has returned, because that restores redundancy sooner."""
    if len(copies.complete) < server.wanted and copies.joining not in server.outdated:
        for name in _best_first(sorted(server.outdated - server.poorly_connected), server):
            # The new resync takes the place of the old one, so the limit on their number does not apply.
            if step := _add(name, copies, copy, msgspec.structs.replace(server, copying=False)):
                return step
    return None


def _add(name: str, copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Return the commit that begins a resync to a server, or None if that server cannot join now."""
    is_free = name in server.linked - server.failing - copy.avoided and name not in copies.complete
    if not is_free or name in copies.diverged or server.copying:
        return None
    if server.holds and name not in copies.holders:
        return None
    base = copies if copy.term == copies.term else membership.in_new_term(copies, server.name, ())
    size_bytes = copies.size_bytes if copies.synced else copy.sizes.get(ROOT, copies.size_bytes)
    return Commit(msgspec.structs.replace(membership.with_joining(base, name), size_bytes=size_bytes, before=""))


def _move(copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Return the next step towards the best servers: add them, hand over to the first, and drop the others."""
    best = server.order[: server.wanted]
    ready = [name for name, mirror in copy.mirrors.items() if mirror.state is MirrorState.READY]
    if not (server.may_move and best) or copies.joining or copy.task or not set(copies.synced) <= set(ready):
        return None
    if missing := [name for name in best if name not in copies.complete]:
        return _add(missing[0], copies, copy, server)
    if surplus := [name for name in copies.synced if name not in best]:
        return Commit(membership.without(copies, surplus))
    for name in best:
        if name == server.name:
            break
        is_reachable = name in server.linked - server.poorly_connected and server.host_reaches.get(name, True)
        if name in copies.synced and is_reachable and name not in server.failing:
            return Commit(membership.handed_to(copies, name), takes_over=True)
    return None


def _best_first(names: list[str], server: PoolView) -> list[str]:
    return sorted(names, key=lambda name: (*server.order, name).index(name))


# -- the other servers ----------------------------------------------------------------------------------------------


def _stand_by(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    if copy.epoch > copies.epoch and not (copy.copied or copy.history):
        # The store was restored to a time before this server took over.
        again = membership.in_new_term(msgspec.structs.replace(copies, epoch=copy.epoch), server.name, ())
        return Commit(msgspec.structs.replace(again, before=""), takes_over=True)
    if disk.open or copy.mirrors or copy.task:
        return StepDown(disk.open)
    name, in_sync = server.name, server.name in copies.synced
    if in_sync and _is_unfit(copies, disk, copy, server):
        return Commit(membership.without(copies, [name]))
    epoch = copies.link_epoch(name) if name in membership.secondaries(copies) else 0
    if outdated := copy.incoming - {epoch}:
        return CloseIncoming(outdated)
    if not epoch:
        return _leave(copies, disk, copy, server)
    if in_sync and _is_lost(copies, server):
        if copy.epoch > copies.epoch:  # Without a history, only an operator can tell whether the replica is current.
            return Commit(membership.without(copies, [name]))
        is_complete = _has_flushed_writes(copies, copy)
        return Commit(membership.handed_to(copies, name), takes_over=True) if is_complete else None
    if epoch > copy.epoch and copies.term and not copy.pausing:  # A primary commits a term before it connects.
        return OpenIncoming(epoch, copies.size_bytes, in_sync, keep_usable=not copies.synced)
    return None


def _is_unfit(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> bool:
    """Return whether a secondary that the record calls in sync has lost data, or should leave to a healthy primary."""
    if copy.failed or not (disk.exists and copy.copied) or copy.epoch < copies.joined_in(server.name):
        return True
    return server.name in server.failing and copies.server in server.linked - server.failing


def _leave(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Delete a replica that the disk no longer needs, once it has enough others."""
    if not (server.may_discard and is_surplus(copies, copy, server)):
        return None
    return _remove(copies, disk, copy, server)


def is_surplus(copies: Copies, copy: ReplicaState, server: PoolView) -> bool:
    """Return whether this server holds an outdated replica of a disk that has all its replicas on live servers."""
    is_whole = len(copies.complete) >= server.wanted and server.linked.issuperset(copies.complete)
    is_settled = not copies.before and not copies.joining and copies.epoch > copy.epoch
    return server.name in copies.holders and is_whole and is_settled


def _remove(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Remove this server's replica. For a deleted VM this also happens if the server was down at the deletion."""
    if server.name not in copies.holders:
        return None
    if disk.open or copy.mirrors or copy.task:
        return StepDown(disk.open)
    if copy.incoming:
        return CloseIncoming(copy.incoming)
    if copy.sizes or disk.exists or disk.generation or copy.epoch:
        return None if disk.problem else Remove()
    left = tuple(name for name in copies.holders if name != server.name)
    return Commit(msgspec.structs.replace(copies, holders=left))


def _is_lost(copies: Copies, server: PoolView) -> bool:
    """Return whether the primary has lost its lease and has had time to register or return."""
    return server.settled and not (server.holds or copies.server in server.alive or copies.server in server.excused)
