"""Decides the next replication step of a storage server for one disk. This is a pure function.

The primary exports the disk to hosts. It forwards each write and flush to the secondary, and acknowledges it when both
have completed it. The `Copies` record names both; its field ``server`` is the primary and ``replica`` is the secondary.
The record changes only by compare-and-swap, so of two servers that disagree, one fails. The order of the steps ensures
that no acknowledged write is lost:

- **Losing the secondary:** the primary commits "not in sync" first, and then removes the mirror. Until then the guest's
  writes wait or fail. A primary whose commit fails has been replaced, and its writes are never acknowledged.
- **Takeover:** a secondary commits itself as the primary only while it is in sync. It then closes the export that
  receives the old primary's writes, flushes, and exports the disk. A primary may also commit this handover.
- **In sync** is committed when the resync is complete. Before that, the primary records in the disk's metadata that
  another server may take over, so after a restart it serves the disk only after a commit of its own.
- **Power cut:** a secondary that lost power still has every flushed write, so it may take over. The guest is restarted,
  because it relies on unflushed writes that are gone.
- **Disk errors:** a server whose write or sync has failed takes its own file out of the in-sync set, whichever role it
  has. The file comes back only through a full resync.
- **Epochs:** each resync uses an export that is named after the record's ``epoch`` and opened only once. So a write
  that was in flight on a broken connection cannot reach a later replica.

Once the roles are settled, `plasmacloud.vmc.storage.steps` decides how the disk is exported to hosts.
"""

from collections.abc import Mapping
from enum import Enum

import msgspec

from plasmacloud.vmc.model.records import Copies, Phase
from plasmacloud.vmc.storage import steps
from plasmacloud.vmc.storage.replication.relocation import Rank
from plasmacloud.vmc.storage.steps import Close, DiskState, Note, Remove, Vm


class MirrorState(Enum):
    """The state of a primary's mirror to its secondary."""

    NONE = "none"
    COPYING = "copying"
    READY = "ready"  # each write and flush is completed by both before it is acknowledged
    BROKEN = "broken"  # the secondary does not respond, or could not write


class ReplicaState(msgspec.Struct, frozen=True, kw_only=True):
    """What this server knows about its replica of a disk, apart from the record."""

    size_bytes: int = 0
    incoming: frozenset[int] = frozenset()
    """The epochs whose export for the primary's writes is open."""
    epoch: int = 0
    """The last epoch in which this replica was opened as a secondary or took over, from the metadata."""
    copied: bool = False
    """Whether it was opened as a secondary in that epoch, so that it may hold unsynced writes."""
    intact: bool = True
    """Whether this machine has stayed up since then. A reboot would have lost unflushed writes."""
    failed: bool = False
    """A write or a sync of this server's file has failed since its last full resync."""
    shared: bool = False
    """Whether another server may have taken over as the primary."""
    noted_shared: bool = False
    """The value of ``shared`` in the disk's metadata, which applies after a restart."""
    mirror: MirrorState = MirrorState.NONE
    mirror_epoch: int = 0
    fresh: int = 0
    """An epoch that this process has committed, and whose resync has not started."""
    pausing: bool = False
    """Whether a resync failed to start, and it is too early to retry."""


class PoolView(msgspec.Struct, frozen=True, kw_only=True):
    """The server that decides, and its view of the other servers."""

    name: str
    pool: str
    address: str
    tls: bool = False
    """Whether ``address`` requires TLS."""
    leads: bool = True
    """Whether this server creates the disks of new VMs."""
    alive: Mapping[str, str] = {}
    """The addresses of the other servers that hold a lease, by name."""
    linked: frozenset[str] = frozenset()
    """The live servers that respond to this server's probes."""
    settled: bool = True
    """Whether this server has been up for so long that peers which started with it would have registered."""
    copying: bool = False
    """Whether the limit of concurrent resyncs is reached."""
    ranks: Mapping[str, Rank] = {}
    """The rank of each server for this disk."""
    may_move: bool = False
    """Whether it is this disk's turn to move to better servers."""
    guest_is_idle: bool = True
    """Whether the guest is paused, or the wait for that has timed out. Safety does not depend on it."""

    def rank(self, name: str) -> Rank:
        return self.ranks.get(name, Rank.ANY)


class Commit(msgspec.Struct, frozen=True):
    """Write the record if it is unchanged since it was read. A record without holders is deleted.

    With ``takes_over``, the owner record must be unchanged too. Otherwise the previous primary may have opened the disk
    for a higher generation, and this one would reopen it for a lower one.
    """

    copies: Copies
    takes_over: bool = False


class OpenIncoming(msgspec.Struct, frozen=True):
    """Record the epoch, create the replica's file, and open the export for the primary's writes."""

    epoch: int
    size_bytes: int


class CloseIncoming(msgspec.Struct, frozen=True):
    """Close the exports of these epochs. The step is complete only when none of their writes is in flight."""

    epochs: frozenset[int]


class Adopt(msgspec.Struct, frozen=True):
    """Promote a secondary: close the exports of these epochs, sync the file, and record the new role.

    ``epoch`` is that of the record that makes it the primary. This fences ``generation`` on the old primary. The guest
    of ``lost_generation`` must be restarted, because a power cut has lost its unflushed writes.
    """

    epochs: frozenset[int]
    epoch: int
    generation: int = 0
    lost_generation: int = 0


class Share(msgspec.Struct, frozen=True):
    """Record durably whether another server may take over from now on."""

    shared: bool


class Attach(msgspec.Struct, frozen=True):
    """Start the resync to this secondary, and mirror each new write to it."""

    epoch: int
    replica: str
    address: str


class Detach(msgspec.Struct, frozen=True):
    """Remove the mirror. From then on, this server acknowledges writes alone."""


class StepDown(msgspec.Struct, frozen=True):
    """Close these generations' exports and remove the mirror, without acknowledging the writes that wait for it."""

    generations: frozenset[int]


Step = steps.Step | Commit | OpenIncoming | CloseIncoming | Adopt | Share | Attach | Detach | StepDown


def next_step(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step, or None if there is nothing to do."""
    copies = vm.copies
    if copies is not None and copies.deleted and (vm.owner is None or copies.server != server.name):
        return _remove(copies, disk, copy, server)
    if vm.owner is None or vm.owner.generation < 1:
        return None
    if copies is None:
        return _first(vm, disk, copy, server)
    if copies.server == server.name:
        return _serve(vm, copies, disk, copy, server)
    if vm.spec is not None and vm.spec.deleted and not vm.owner.host and _is_lost(copies, server) and server.leads:
        return Commit(_delete(msgspec.structs.replace(copies, server=server.name)), takes_over=True)
    return _stand_by(copies, disk, copy, server)


def _first(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Claim a disk that has no `Copies` record, because it is new or predates such records."""
    owner, spec, export = vm.owner, vm.spec, vm.export
    assert owner is not None
    told = export if export is not None and export.uuid == owner.uuid else None
    if told is not None and (told.disk_removed or (told.name and told.address != server.address and not disk.exists)):
        return None  # The disk was deleted, or another server has it.
    here = spec is not None and spec.uuid == owner.uuid and spec.pool == server.pool
    if not server.leads or not (here or disk.exists):
        return None
    return Commit(
        Copies(
            vm=vm.name,
            uuid=owner.uuid,
            pool=server.pool,
            epoch=copy.epoch + 1,
            server=server.name,
            holders=(server.name,),
        )
    )


def _serve(vm: Vm, copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step of the primary."""
    if copies.deleted and copy.incoming:
        return CloseIncoming(copy.incoming)
    if copy.copied and not copies.deleted:
        if copies.epoch < copy.epoch:
            return None  # The store was restored to a time before this server was replaced.
        return _adopt(vm, copies, copy) if _has_flushed_writes(copies, copy) else _hand_back(copies)
    if copies.in_sync and (copy.failed or not disk.exists):
        return Commit(_take_over(copies, copies.replica), takes_over=True)  # the file is bad here, not there
    mirrored = copy.mirror not in (MirrorState.NONE, MirrorState.BROKEN) and copy.mirror_epoch == copies.epoch
    if (copy.shared or copies.in_sync) and not mirrored:
        return Commit(_begin_copy(copies, copy, server))
    if copy.mirror is not MirrorState.NONE and not mirrored:
        return Detach()
    told = vm.export
    if told is not None and disk.exists and told.uuid == copies.uuid and told.generation > disk.generation:
        return Note(told.generation)  # The previous primary has fenced all lower generations.
    move = _move(copies, copy, server)
    moving = move is not None and (not server.guest_is_idle or (told is not None and told.moving))
    step = steps.next_step(vm, disk, pool=server.pool, address=server.address, tls=server.tls, moving=moving)
    if isinstance(step, Remove) and not copies.deleted:
        return Commit(_delete(copies))
    if isinstance(step, steps.Make) and copies.size_bytes:
        # The disk has existed. A new one would be blank, and its resync would overwrite the secondary replica too.
        missing = f"the disk's file is missing on {server.name}; put it back, or delete the VM and restore a backup"
        return steps.report_problem(vm, missing)
    if isinstance(step, Close) and mirrored:
        return Close(step.generations)  # The mirror continues, so the file stays open.
    if step is not None or copies.deleted or not disk.exists:
        return step
    if move is not None and server.guest_is_idle:
        return move
    return _replicate(copies, copy, server)


def _has_flushed_writes(copies: Copies, copy: ReplicaState) -> bool:
    """Return whether a replica that was in sync still has everything that a guest has flushed."""
    return not copy.failed and (copy.intact or copies.durable)


def _adopt(vm: Vm, copies: Copies, copy: ReplicaState) -> Adopt:
    """Return the promotion step. A generation that is still being fenced has no unflushed writes to lose.

    It has either written nothing, or belongs to a migrating guest that has flushed.
    """
    assert vm.owner is not None
    cut_off = vm.export.generation if vm.export is not None and vm.export.name else 0
    may_go_on = copy.intact or vm.owner.phase is Phase.FENCING
    return Adopt(copy.incoming, copies.epoch, cut_off, 0 if may_go_on else vm.owner.generation)


def _move(copies: Copies, copy: ReplicaState, server: PoolView) -> Commit | None:
    """Make the best peer the secondary, and then the primary if it ranks better than this server."""
    if not (server.may_move and copies.in_sync and copies.replica in server.linked):
        return None
    if min(map(server.rank, server.linked)) < server.rank(copies.replica):
        return Commit(_begin_copy(copies, copy, server))
    if server.rank(copies.replica) < server.rank(server.name):
        return Commit(_take_over(copies, copies.replica), takes_over=True)
    return None


def _delete(copies: Copies) -> Copies:
    return msgspec.structs.replace(copies, epoch=copies.epoch + 1, in_sync=False, deleted=True)


def _remove(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Remove this server's replica of a deleted VM, even if the server was down at the deletion."""
    if server.name not in copies.holders:
        return None
    if disk.open or copy.mirror is not MirrorState.NONE:
        return StepDown(disk.open)
    if copy.incoming:
        return CloseIncoming(copy.incoming)
    if disk.exists or disk.generation or copy.epoch:
        return Remove()
    left = tuple(name for name in copies.holders if name != server.name)
    return Commit(msgspec.structs.replace(copies, holders=left))


def _replicate(copies: Copies, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step towards an in-sync secondary, for a disk that is already exported."""
    if copy.noted_shared and not copy.shared:
        return Share(shared=False)
    match copy.mirror:
        case MirrorState.READY if not copy.shared:
            return Share(shared=True)
        case MirrorState.READY if not copies.in_sync:
            return Commit(msgspec.structs.replace(copies, in_sync=True, durable=True))
        case MirrorState.NONE if server.linked and not copy.pausing and not server.copying:
            if copy.fresh == copies.epoch and copies.replica in server.linked:
                return Attach(copies.epoch, copies.replica, server.alive[copies.replica])
            return Commit(_begin_copy(copies, copy, server))
        case _:
            return None


def _begin_copy(copies: Copies, copy: ReplicaState, server: PoolView) -> Copies:
    """Return the record of a new epoch without an in-sync secondary. Among equals, the previous one is chosen."""
    others = sorted(server.linked, key=lambda name: (server.rank(name), name != copies.replica, name))
    replica = others[0] if others else ""
    return msgspec.structs.replace(
        copies,
        epoch=copies.epoch + 1,
        replica=replica,
        in_sync=False,
        durable=False,
        before="",
        size_bytes=copy.size_bytes or copies.size_bytes,  # the secondary is truncated to this size
        holders=tuple(sorted({*copies.holders, server.name, *others[:1]})),
    )


def _stand_by(copies: Copies, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    """Return the next step of a server that is not the primary."""
    if copy.epoch > copies.epoch and not copy.copied:  # The store was restored to a time before this server took over.
        again = _take_over(copies, server.name)
        return Commit(msgspec.structs.replace(again, epoch=copy.epoch + 1, before=""), takes_over=True)
    if disk.open or copy.mirror is not MirrorState.NONE:
        return StepDown(disk.open)
    mine = copies.replica == server.name and not copies.deleted
    outdated = copy.incoming - ({copies.epoch} if mine else set())
    if outdated:
        return CloseIncoming(outdated)
    if not mine:
        return None
    if copies.in_sync:
        if copy.failed:
            return Commit(msgspec.structs.replace(copies, epoch=copies.epoch + 1, replica="", in_sync=False))
        complete = disk.exists and copy.epoch == copies.epoch and _has_flushed_writes(copies, copy)
        if complete and _is_lost(copies, server):
            return Commit(_take_over(copies, server.name), takes_over=True)
        return None
    if copies.epoch > copy.epoch and not copy.pausing:
        return OpenIncoming(copies.epoch, copies.size_bytes)
    return None


def _is_lost(copies: Copies, server: PoolView) -> bool:
    """Return whether the primary has lost its lease and has had time to register."""
    return server.settled and copies.server not in server.alive


def _take_over(copies: Copies, name: str) -> Copies:
    return msgspec.structs.replace(
        copies, epoch=copies.epoch + 1, server=name, replica="", in_sync=False, before=copies.server
    )


def _hand_back(copies: Copies) -> Commit | None:
    """Return the disk to the old primary because this replica has lost writes.

    The disk has not been opened here yet, so the old primary still has everything.
    """
    if not copies.before:
        return None
    before = msgspec.structs.replace(copies, epoch=copies.epoch + 1, server=copies.before, before="")
    return Commit(before, takes_over=True)
