"""The steps of a replica that the record names as the primary. These are pure functions; see `steps` and `phases`."""

from msgspec.structs import replace

from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.site_roles import AWAITS_PEER
from plasmacloud.vmc.model.site_specs import with_forgotten_link
from plasmacloud.vmc.model.storage_records import ROOT, Copies, Export
from plasmacloud.vmc.storage.builtin.decisions.phases import Health, Role, Situation
from plasmacloud.vmc.storage.builtin.decisions.recovery_steps import lowest_generation
from plasmacloud.vmc.storage.builtin.decisions.site_steps import may_start, with_journal
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    Commit,
    Condition,
    DeriveChecksums,
    Detach,
    MirrorState,
    Peer,
    PoolView,
    Remedy,
    ReplicaState,
    Share,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import (
    is_unfinished,
    next_volume_step,
    with_volumes_left_on,
    with_volumes_of,
)
from plasmacloud.vmc.storage.shared.disks import membership, steps
from plasmacloud.vmc.storage.shared.disks.steps import Close, Note, Remove
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec


def serve(now: Situation) -> Step | None:
    """Return a primary's next step. It exports only once each in-sync secondary has or will get a mirror."""
    copies, replica, server = now.copies, now.replica, now.server
    if replica.ahead:
        # A stopping machine must first learn that the store is back, or it would leave with the only in-sync replica.
        is_early = replica.mirrors and copies.synced and not server.settled
        return None if is_early else _keep_isolated_writes(copies, replica)
    if _awaits_secondaries(now):
        return None
    if survivors := _with_lost_writes(now):
        # A report from before a power cut of both servers has expired once this server has settled.
        return Commit(membership.handed_to(copies, survivors[0]), takes_over=True) if server.settled else None
    if step := _yield_to_better_connected(copies, replica, server) or _begin_term(now) or _settle_mirrors(now):
        return step
    if broken := replica.mirrors_in(MirrorState.BROKEN):
        # No export may open now: a mirror that broke before it had linked a volume would not hold that volume's writes.
        is_interrupted = any(server.peer(name).remedy is Remedy.WAIT for name in broken)
        return None if is_interrupted else StepDown(now.disk.open, reconnects=True)
    if now.disk.exists and now.vm.published_generation > now.disk.generation:
        # The previous primary has fenced all lower generations. A report of a problem would erase that proof.
        return None if now.disk.problem else Note(now.vm.published_generation)
    if now.disk.exists and (lowest := lowest_generation(copies, now.owner)) > now.disk.generation:
        return steps.report_problem(now.vm, now.disk.problem) if now.disk.problem else Note(lowest)
    return _export(now, _move(copies, replica, server))


def yield_or_serve(now: Situation) -> Step | None:
    """Hand a faulty primary's role to a secondary, or else serve the disk.

    A replica without checksums must never resync an in-sync secondary, which would overwrite intact data with damage.
    So it drops the secondaries that cannot take over, and derives its checksums before another replica joins.
    """
    copies, replica = now.copies, now.replica
    handover = _hand_over(now)
    if handover or replica.condition not in (Condition.UNVERIFIED, Condition.FAILED_UNVERIFIED):
        return handover or serve(now)
    if copies.synced:
        is_undecided = _awaits_secondaries(now) or any(now.server.peer(it).answers is None for it in copies.synced)
        return None if is_undecided else Commit(membership.without(copies, copies.synced))
    step = serve(now)
    is_due = step is None or (isinstance(step, Commit) and step.copies.joining not in ("", copies.joining))
    return DeriveChecksums() if is_due and not replica.pausing else step


def yield_or_report(now: Situation) -> Step | None:
    """Hand an unusable primary replica's role to a secondary, or report the loss if there is none.

    Without a secondary, a running guest keeps its remaining volumes, unless they have gone back in time.
    """
    if handover := _hand_over(now):
        return handover
    if now.disk.open:
        return StepDown(now.disk.open) if now.replica.condition >= Condition.SUSPECT else serve(now)
    return _report_partial_loss(now)


def take_over(now: Situation) -> Step | None:
    """Return the step that makes a secondary the primary.

    If the secondary's machine has rebooted, the guest must restart. The exception is a generation that is still being
    fenced, because it has written nothing or has flushed.
    """
    if not now.has_flushed_writes:
        return decline(now)
    export, replica = now.vm.export, now.replica
    fenced = export.generation if export is not None and export.name else 0
    lost = 0 if replica.intact or now.owner.phase is Phase.FENCING else now.owner.generation
    return _hand_over(now) or (None if replica.pausing else Adopt(replica.incoming, now.copies.epoch, fenced, lost))


def decline(now: Situation) -> Step | None:
    """Pass on the primary role that this damaged secondary was given, or report the loss.

    The disk has not been opened here yet, so the other secondaries and the old primary still have all data.
    """
    if handover := _hand_over(now):
        return handover
    if now.copies.before:
        back = membership.in_new_term(now.copies, now.copies.before, now.copies.synced)
        return Commit(replace(back, before=""), takes_over=True)
    if ROOT in now.replica.sizes and now.replica.condition < Condition.PARTIAL:
        return _report_partial_loss(now)
    return _report_total_loss(now, f"the replica on {now.server.name} has lost data;")


def accept_promotion(now: Situation) -> Step | None:
    """Carry out an operator's promotion. The guest restarts, because it has seen newer data."""
    copies, replica = now.copies, now.replica
    if replica.condition >= Condition.PARTIAL or not now.disk.exists:
        return _report_total_loss(now, f"the replica on {now.server.name} is incomplete;")
    if now.disk.open or replica.mirrors:
        return StepDown(now.disk.open)
    if replica.was_secondary or replica.condition is Condition.SUSPECT or replica.epoch != copies.epoch:
        return None if replica.pausing else Adopt(replica.incoming, copies.epoch, 0, now.owner.generation, forced=True)
    is_newer = now.server.name in copies.diverged
    accepted = with_volumes_of(replica, copies, now.vm.spec) if is_newer else with_volumes_left_on(replica, copies)
    return Commit(replace(accepted, forced=False))


def delete(now: Situation) -> Step | None:
    return CloseIncoming(now.replica.incoming) if now.replica.incoming else serve(now)


def await_real_primary(now: Situation) -> Step | None:
    problem = f"the replica on {now.server.name} may be outdated; start the other servers, or run: {_promote(now)}"
    return _report_loss(now, problem)


def _export(now: Situation, move: Commit | None) -> Step | None:
    """Fence, create or delete the disk without waiting for a secondary. Only `_admit_guest` opens it."""
    copies, has_root = now.copies, ROOT in now.replica.sizes
    match step := _export_step(now, hands_over=move is not None and move.takes_over):
        case Remove() | steps.Write(Export(disk_removed=True)) if not copies.deleted:
            return Commit(membership.deleted(copies))  # The other replicas wait for this, even without local files.
        case steps.Make() if copies.size_bytes:
            # The disk has existed. A new one would be blank, and its resync would overwrite the secondary replica too.
            missing = f"the disk's file is missing on {now.server.name}; put it back, or"
            return _report_partial_loss(now) if has_root else _report_total_loss(now, missing)
        case Close(generations) if now.replica.mirrors:
            return Close(generations)  # The mirrors continue, so the files stay open.
        case None | steps.Open() if now.disk.exists and not copies.deleted:
            return None if _has_unfenced_loss(now) else _admit_guest(now, step, move)
    return step


def _has_unfenced_loss(now: Situation) -> bool:
    """Return whether a guest may still use a generation that has lost writes, as when the fence awaits a retry.

    Only this server knows of the loss. After a resync and a handover, the guest would continue without those writes.
    """
    lost = now.disk.lost_generation
    return lost in now.disk.open or (bool(now.owner.host) and now.owner.generation == lost >= now.disk.generation)


def _export_step(now: Situation, *, hands_over: bool) -> Step | None:
    server, published = now.server, now.vm.export
    return steps.next_step(
        now.vm,
        now.disk,
        pool=server.pool,
        address=server.address,
        tls=server.tls,
        moving=hands_over and (not server.guest_is_idle or (published is not None and published.moving)),
        volumes=now.copies.sizes | {ROOT: now.copies.size_bytes or now.replica.sizes.get(ROOT, 0)},
        volume_problem=now.replica.task_problem,
        awaits_backup=now.replica.awaits_backup,
    )


def _admit_guest(now: Situation, opening: Step | None, move: Commit | None) -> Step | None:
    """Connect the mirrors, prepare the volumes, and open the export. Moves and resyncs come last.

    A generation that lost writes has been ended by now, so a resync cannot take them from under its guest.
    """
    copies, replica, server = now.copies, now.replica, now.server
    for name in membership.secondaries(copies):
        if name not in replica.mirrors:
            return Attach(copies.link_epoch(name), name, server.peer(name).address, name in copies.synced)
    if replica.mirrors_in(MirrorState.CONNECTING).intersection(copies.synced):
        return None
    live = spec if (spec := now.vm.current_spec) is not None and not spec.deleted else None
    if live is not None and (linked := with_forgotten_link(live, replica.site, server.store_id)) is not live:
        return AmendSpec(linked)
    spec, has_run = with_journal(live, copies, replica, server.store_id), _guest_has_run(now)
    if volume_step := next_volume_step(spec, copies, replica, guest_has_run=has_run):
        return volume_step
    if opening is not None and not has_run and not may_start(spec, now.owner, server.store_id):
        return steps.report_problem(now.vm, AWAITS_PEER)
    if opening is not None:
        return opening if has_run or not is_unfinished(spec, copies, replica) else _report_progress(now)
    if move is not None and (server.guest_is_idle or not move.takes_over):
        return move
    return _replicate(copies, replica, server)


def _guest_has_run(now: Situation) -> bool:
    return bool(now.disk.open or (now.owner.host and now.owner.phase is not Phase.FENCING and not now.copies.restoring))


def _awaits_secondaries(now: Situation) -> bool:
    """Return whether an unexported disk waits for in-sync secondaries that may be starting together with this server.

    Once dropped, those secondaries could neither take over nor repair damage on this server: a resync would overwrite
    them.
    """
    if now.disk.open or all(now.server.peer(name).answers for name in now.copies.synced):
        return False
    return (now.server.starting and now.replica.term != now.copies.term) or (now.server.holds and not now.owner.host)


def _with_lost_writes(now: Situation) -> list[str]:
    """Return the secondaries that have the running guest's unflushed writes, if this primary has lost them."""
    server, is_current = now.server, now.disk.generation <= now.owner.generation == now.disk.lost_generation
    if not (is_current and now.owner.host and now.replica.shared) or now.replica.mirrors or server.holds:
        return []
    return [name for name in now.copies.synced if server.peer(name).kept_power and server.peer(name).is_healthy]


def _report_progress(now: Situation) -> Step | None:
    status = now.replica.task or now.replica.task_problem or "replicating the volumes"
    if rollback_fails := bool(now.copies.restoring and now.replica.task_problem):
        status += f"; to cancel the rollback, which may be partly done: plasma pool cancel-rollback {now.vm.name}"
    return steps.report_problem(now.vm, status, rollback_fails=rollback_fails)


def _report_partial_loss(now: Situation) -> Step | None:
    if now.replica.condition is Condition.SUSPECT:
        problem = f"the replica on {now.server.name} is an older copy, or its metadata is unreadable;"
    elif now.replica.condition >= Condition.FAILED:
        problem = f"the replica on {now.server.name} has lost data;"
    else:
        problem = f"a volume's file is missing or truncated on {now.server.name}; put it back,"
    return _report_loss(now, f"{problem} restore a backup, or continue with what is left: {_promote(now)}")


def _report_total_loss(now: Situation, problem: str) -> Step | None:
    command = f"plasma pool promote {now.vm.name} --accept-data-loss"
    return _report_loss(now, f"{problem} restore a backup, or continue from an older replica: {command}")


def _report_loss(now: Situation, problem: str) -> Step | None:
    """Tell the user that the disk cannot be served. Its VM can still be deleted."""
    if now.vm.may_be_removed:
        return Commit(membership.deleted(now.copies))
    return steps.report_problem(now.vm, problem, data_missing=True)


def _promote(now: Situation) -> str:
    return f"plasma pool promote {now.vm.name} --server {now.server.name} --accept-data-loss"


def _hand_over(now: Situation) -> Commit | None:
    """Return the commit that hands a faulty replica's primary role to an in-sync secondary, if any.

    A replica that has lost no data yields only to a healthy secondary. A replica in a worse state yields to any.
    """
    copies, server = now.copies, now.server
    if now.health is Health.HEALTHY or (now.health is Health.UNVERIFIED and now.replica.ahead):
        return None
    healthy = [name for name in copies.synced if server.peer(name).is_healthy]
    linked = [name for name in healthy if name not in now.replica.mirrors_in(MirrorState.BROKEN)]
    others = {Health.AILING: [], Health.UNVERIFIED: healthy}.get(now.health, list(copies.synced))
    for name in _best_first(linked or others, server):
        handed = membership.handed_to(copies, name)
        return Commit(replace(handed, before=copies.before) if now.role is Role.SUCCESSOR else handed, takes_over=True)
    return None


def hand_over_unloaded(copies: Copies, server: PoolView) -> Commit | None:
    """Hand over a primary replica that cannot be loaded. A secondary would take over from a dead server too.

    Nothing is known about the local files, so the record of a restored store is left to the other replicas.
    """
    is_restored = copies.awaited or copies.store_id not in (0, server.store_id)
    if copies.server != server.name or is_restored or server.holds:
        return None
    pinned = replace(copies, history=copies.known_history)
    healthy = [name for name in copies.synced if server.peer(name).address and not server.peer(name).failing]
    return Commit(membership.handed_to(pinned, healthy[0]), takes_over=True) if healthy else None


def _yield_to_better_connected(copies: Copies, replica: ReplicaState, server: PoolView) -> Commit | None:
    """Hand the disk to an in-sync secondary if the network is at fault on this side.

    The mirror may be broken: its secondary has every acknowledged write for as long as the record calls it in sync.
    """
    itself, broken = server.peer(server.name), replica.mirrors_in(MirrorState.BROKEN)
    if False not in (itself.well_connected, itself.host_reaches) or replica.term != copies.term or server.holds:
        return None
    for name in sorted(copies.synced, key=lambda name: server.peer(name).host_reaches is False):
        peer = server.peer(name)
        is_reached = peer.host_reaches and peer.well_connected is not False
        is_better = peer.well_connected if itself.well_connected is False else is_reached
        has_own_fault = peer.answers and name in broken and peer.remedy is not Remedy.RECONNECT
        if is_better and peer.address and not (peer.failing or has_own_fault):
            return Commit(membership.handed_to(copies, name), takes_over=True)
    return None


def _keep_isolated_writes(copies: Copies, replica: ReplicaState) -> Step | None:
    """Drop all secondaries after this primary alone has acknowledged an isolated guest's writes.

    An interrupted resync in place would leave a secondary with only some of those writes.
    """
    if secondaries := membership.secondaries(copies):
        return Commit(membership.without(copies, secondaries))
    return next(map(Detach, replica.mirrors), None if replica.pausing else Share(shared=replica.shared))


def _begin_term(now: Situation) -> Commit | None:
    """Commit a term after a takeover or a restart, unless no other server can have become the primary."""
    copies, replica = now.copies, now.replica
    if replica.term == copies.term or copies.deleted or not (replica.shared or copies.replica):
        return None
    # In any other case the record may be from a restored store, and call a secondary in sync that is not.
    has_been_silent = replica.shared and not now.disk.open and not replica.mirrors
    return Commit(membership.in_new_term(copies, now.server.name, copies.synced if has_been_silent else ()))


def _settle_mirrors(now: Situation) -> Step | None:
    """Drop the secondaries that have no working mirror and will get none, and then remove their mirrors."""
    copies, replica, server = now.copies, now.replica, now.server
    epochs = {name: copies.link_epoch(name) for name in membership.secondaries(copies)}

    def is_kept(name: str) -> bool:
        mirror, peer = replica.mirrors.get(name), server.peer(name)
        if mirror is not None and mirror.epoch == epochs[name]:
            may_recover = peer.remedy is Remedy.WAIT or (peer.remedy is Remedy.RECONNECT and not replica.task)
            return mirror.state is not MirrorState.BROKEN or (may_recover and name in copies.synced)
        return bool(peer.address) and replica.fresh.get(name) == epochs[name]

    if lost := [name for name in epochs if not is_kept(name)]:
        return Commit(membership.without(copies, lost))
    return next((Detach(name) for name, mirror in replica.mirrors.items() if mirror.epoch != epochs.get(name)), None)


def _replicate(copies: Copies, replica: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step towards the wanted number of replicas, for a disk that is already exported."""
    if copies.joining:
        if replica.mirrors[copies.joining].state is not MirrorState.READY:
            return _overtake_full_copy(copies, replica, server)
        return Commit(membership.with_joining_in_sync(copies)) if replica.shared else Share(shared=True)
    if len(copies.complete) < server.wanted and (step := _add_best(copies, replica, server)):
        return step
    for name in _possible_verifiers(copies, replica) if len(copies.complete) <= server.wanted else ():
        if step := _add(name, copies, replica, server):
            return step
    if copies.before:
        return Commit(replace(copies, before=""))
    return Share(shared=False) if replica.shared and not copies.synced and not replica.pausing else None


def _possible_verifiers(copies: Copies, replica: ReplicaState) -> list[str]:
    """Return the servers whose outdated replicas may have verified versions of this primary's unverified blocks."""
    if replica.verified_by is None:
        return []
    return [name for name in copies.holders if name not in copies.complete and name not in replica.verified_by]


def _add_best(copies: Copies, replica: ReplicaState, server: PoolView) -> Commit | None:
    """Begin a resync for a disk that lacks a replica. A full copy is the last resort."""
    may_rebuild = len({*copies.complete, *(name for name, it in server.peers.items() if it.expected)}) < server.wanted
    peers = {name: server.peer(name) for name in server.order if name not in copies.complete}
    for name, peer in sorted(peers.items(), key=lambda each: (not each[1].outdated, each[1].well_connected is False)):
        if may_rebuild or peer.outdated or peer.expected:
            if peer.answers is None:
                return None  # Otherwise the fastest probe would decide the placement.
            if step := _add(name, copies, replica, server):
                return step
    return None


def _overtake_full_copy(copies: Copies, replica: ReplicaState, server: PoolView) -> Commit | None:
    """Abandon a full copy in favour of a replica that has returned, because that restores redundancy sooner."""
    if len(copies.complete) < server.wanted and not server.peer(copies.joining).outdated:
        returned = (name for name, peer in server.peers.items() if peer.outdated and peer.well_connected is not False)
        for name in _best_first(sorted(returned), server):
            # The new resync takes the place of the old one, so the limit on their number does not apply.
            if step := _add(name, copies, replica, replace(server, copying=False)):
                return step
    return None


def _add(name: str, copies: Copies, replica: ReplicaState, server: PoolView) -> Commit | None:
    """Return the commit that begins a resync to a server, or None if that server cannot join now."""
    is_free = server.peer(name).is_healthy and name not in replica.avoided and name not in copies.complete
    if not is_free or name in copies.diverged or server.copying:
        return None
    if server.holds and name not in copies.holders:
        return None
    base = copies if replica.term == copies.term else membership.in_new_term(copies, server.name, ())
    size_bytes = copies.size_bytes if copies.synced else replica.sizes.get(ROOT, copies.size_bytes)
    return Commit(replace(membership.with_joining(base, name), size_bytes=size_bytes, before=""))


def _move(copies: Copies, replica: ReplicaState, server: PoolView) -> Commit | None:
    """Return the next step towards the best servers: add them, hand over to the first, and drop the others."""
    best = server.order[: server.wanted]
    ready = replica.mirrors_in(MirrorState.READY)
    if not (server.may_move and best) or copies.joining or replica.task or not set(copies.synced) <= ready:
        return None
    if missing := [name for name in best if name not in copies.complete]:
        return _add(missing[0], copies, replica, server)
    if surplus := [name for name in copies.synced if name not in best]:
        return Commit(membership.without(copies, surplus))
    if server.name in best and _possible_verifiers(copies, replica):
        return None  # Only this process knows which blocks the guest has used since the checksums were lost.
    for name in best:
        if name == server.name:
            break
        if name in copies.synced and _may_lead(server.peer(name)):
            return Commit(membership.handed_to(copies, name), takes_over=True)
    return None


def _may_lead(peer: Peer) -> bool:
    return peer.is_healthy and False not in (peer.well_connected, peer.host_reaches)


def _best_first(names: list[str], server: PoolView) -> list[str]:
    return sorted(names, key=lambda name: (*server.order, name).index(name))
