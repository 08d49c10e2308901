"""What a pool's server has to do next for a disk that another server may have a copy of: a pure function.

A disk has one server that opens it to hosts. That server sends each write and each flush to a second one, the replica,
and acknowledges it when both have completed it. The record `Copies` says who is who. It is changed only from the
version that was seen, so of two servers that disagree one is refused. No acknowledged write is lost, because of the
order:

- **Alone:** a server that loses its replica commits "not in sync" first, and then ends the mirror. Until then the
  guest's writes wait or fail. A server that cannot commit it has been replaced: its writes are never acknowledged.
- **Taking over:** a replica commits itself as the server, only while it is in sync, then closes the way on which the
  old server's writes come, flushes, and then opens the disk. A server may commit the same for its replica.
- **In sync** is committed when the copy is complete, and before that it is noted beside the disk that another server
  may have taken over: a server that starts again serves such a disk only after a commit.
- **Power cut:** a replica that lost power still has every flushed write, so it may take over. The guest is restarted,
  because it believes in unflushed writes that are gone.
- **Disk errors:** a server whose write or sync has failed takes its own file out of the in-sync set, whichever role it
  has. The file comes back only through a full resync.
- Each copy goes through a way with a name of its own, after the ``epoch`` of the record, that is opened once: what an
  interrupted connection still had under way cannot come into a later copy.

How the disk is opened to hosts is said in `vmc.storage.steps`, which this function asks once all that is settled.
"""

from collections.abc import Mapping
from enum import Enum

import msgspec

from plasmacloud.vmc.model.records import Copies, Phase
from plasmacloud.vmc.storage import steps
from plasmacloud.vmc.storage.replication.relocation import Rank
from plasmacloud.vmc.storage.steps import Close, DiskState, Note, Remove, Vm


class MirrorState(Enum):
    """Of the job that keeps the second copy."""

    NONE = "none"
    COPYING = "copying"
    READY = "ready"  # each write and flush is completed by both before it is acknowledged
    BROKEN = "broken"  # the replica does not answer, or could not write


class CopyState(msgspec.Struct, frozen=True, kw_only=True):
    """What this server knows of the disk's copies, besides the record."""

    size_bytes: int = 0
    incoming: frozenset[int] = frozenset()
    """Epochs whose way for the writes of the other server is open."""
    epoch: int = 0
    """As noted: the last one that was opened, or in which this server took the disk over."""
    copied: bool = False
    """As noted: it was the former, and what came on that way may not be on the medium yet."""
    intact: bool = True
    """This machine has not started anew since then, which would have lost what was not flushed."""
    failed: bool = False
    """A write or a sync of this server's file has failed since its last full resync."""
    shared: bool = False
    """Another server may have taken the disk over."""
    noted_shared: bool = False
    """The same as it is written beside the disk: for after a restart."""
    mirror: MirrorState = MirrorState.NONE
    mirror_epoch: int = 0
    fresh: int = 0
    """The epoch that was committed by this life of the server, and in which no copy has begun."""
    pausing: bool = False
    """A copy could not begin, and it is too early to try again."""


class PoolView(msgspec.Struct, frozen=True, kw_only=True):
    """The server that asks, and what it sees of the others."""

    name: str
    pool: str
    address: str
    tls: bool = False
    """It speaks TLS there."""
    leads: bool = True
    """It makes the disks of new VMs."""
    alive: Mapping[str, str] = {}
    """Addresses of the others that have a lease, by name."""
    linked: frozenset[str] = frozenset()
    """Those of them that answer this server."""
    settled: bool = True
    """It has been here for so long that the others would be, too, if they had all been started at once."""
    copying: bool = False
    """As many disks are being copied as is good for the guests."""
    ranks: Mapping[str, Rank] = {}
    """Of all servers, for this disk."""
    may_move: bool = False
    """It is this disk's turn to go to better servers."""
    guest_is_still: bool = True
    """Or it was waited for long enough. No promise depends on it."""

    def rank(self, name: str) -> Rank:
        """Of this server or another."""
        return self.ranks.get(name, Rank.ANY)


class Commit(msgspec.Struct, frozen=True):
    """Write the record, if it is still the one that was seen. Without holders: remove it.

    ``takes_over``: and only if the owner is the one that was seen, too. Else the server before this one may have opened
    the disk for a higher generation, and this one would open it for a lower one again.
    """

    copies: Copies
    takes_over: bool = False


class OpenIncoming(msgspec.Struct, frozen=True):
    """Note the epoch, make room for the copy, and open the way for it."""

    epoch: int
    size_bytes: int


class CloseIncoming(msgspec.Struct, frozen=True):
    """Close the ways of these epochs; done only when none of their writes can come any more."""

    epochs: frozenset[int]


class Adopt(msgspec.Struct, frozen=True):
    """Close the ways of these epochs, flush what came on them, and note that: the copy is a disk of its own now.

    ``epoch``: of the record that says so. ``generation``: whose export on the old server is cut off by that.
    ``lost_generation``: whose guest must be restarted, because a power cut has taken its unflushed writes.
    """

    epochs: frozenset[int]
    epoch: int
    generation: int = 0
    lost_generation: int = 0


class Share(msgspec.Struct, frozen=True):
    """Write down durably whether another server may take the disk over from now on."""

    shared: bool


class Attach(msgspec.Struct, frozen=True):
    """Begin to copy the disk to this server, and to mirror each write."""

    epoch: int
    replica: str
    address: str


class Detach(msgspec.Struct, frozen=True):
    """End the mirror. From then on this server acknowledges writes alone."""


class GiveUp(msgspec.Struct, frozen=True):
    """Close these generations' exports, and end the mirror, without acknowledging what waits for it."""

    generations: frozenset[int]


Step = steps.Step | Commit | OpenIncoming | CloseIncoming | Adopt | Share | Attach | Detach | GiveUp


def next_step(vm: Vm, disk: DiskState, copy: CopyState, server: PoolView) -> Step | None:
    """The next step, or None when there is nothing to do."""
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


def _first(vm: Vm, disk: DiskState, copy: CopyState, server: PoolView) -> Step | None:
    """Nobody has the disk yet, or it is from before there were such records."""
    owner, spec, export = vm.owner, vm.spec, vm.export
    assert owner is not None
    told = export if export is not None and export.uuid == owner.uuid else None
    if told is not None and (told.disk_removed or (told.name and told.address != server.address and not disk.exists)):
        return None  # it is gone, or another server has it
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


def _serve(vm: Vm, copies: Copies, disk: DiskState, copy: CopyState, server: PoolView) -> Step | None:
    """This server opens the disk to hosts."""
    if copies.deleted and copy.incoming:
        return CloseIncoming(copy.incoming)
    if copy.copied and not copies.deleted:
        if copies.epoch < copy.epoch:
            return None  # the store was set back to a time before this server was replaced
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
        return Note(told.generation)  # the server before this one has closed the disk for all lower ones
    move = _move(copies, copy, server)
    moving = move is not None and (not server.guest_is_still or (told is not None and told.moving))
    step = steps.next_step(vm, disk, pool=server.pool, address=server.address, tls=server.tls, moving=moving)
    if isinstance(step, Remove) and not copies.deleted:
        return Commit(_delete(copies))
    if isinstance(step, Close) and mirrored:
        return Close(step.generations)  # the mirror goes on, and so the file stays open
    if step is not None or copies.deleted or not disk.exists:
        return step
    if move is not None and server.guest_is_still:
        return move
    return _replicate(copies, copy, server)


def _has_flushed_writes(copies: Copies, copy: CopyState) -> bool:
    """Return whether a replica that was in sync still has everything that a guest has flushed."""
    return not copy.failed and (copy.intact or copies.durable)


def _adopt(vm: Vm, copies: Copies, copy: CopyState) -> Adopt:
    """A generation that is still being fenced has written nothing, and a guest that migrates to it has flushed."""
    assert vm.owner is not None
    cut_off = vm.export.generation if vm.export is not None and vm.export.name else 0
    may_go_on = copy.intact or vm.owner.phase is Phase.FENCING
    return Adopt(copy.incoming, copies.epoch, cut_off, 0 if may_go_on else vm.owner.generation)


def _move(copies: Copies, copy: CopyState, server: PoolView) -> Commit | None:
    """The best of the others gets the second copy, and then the disk if it is better than this server."""
    if not (server.may_move and copies.in_sync and copies.replica in server.linked):
        return None
    if min(map(server.rank, server.linked)) < server.rank(copies.replica):
        return Commit(_begin_copy(copies, copy, server))
    if server.rank(copies.replica) < server.rank(server.name):
        return Commit(_take_over(copies, copies.replica), takes_over=True)
    return None


def _delete(copies: Copies) -> Copies:
    return msgspec.structs.replace(copies, epoch=copies.epoch + 1, in_sync=False, deleted=True)


def _remove(copies: Copies, disk: DiskState, copy: CopyState, server: PoolView) -> Step | None:
    """The VM is deleted. Whoever has a file of its disk removes that, also one that was away meanwhile."""
    if server.name not in copies.holders:
        return None
    if disk.open or copy.mirror is not MirrorState.NONE:
        return GiveUp(disk.open)
    if copy.incoming:
        return CloseIncoming(copy.incoming)
    if disk.exists or disk.generation or copy.epoch:
        return Remove()
    left = tuple(name for name in copies.holders if name != server.name)
    return Commit(msgspec.structs.replace(copies, holders=left))


def _replicate(copies: Copies, copy: CopyState, server: PoolView) -> Step | None:
    """The disk is served as it should be. Is there a second copy?"""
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


def _begin_copy(copies: Copies, copy: CopyState, server: PoolView) -> Copies:
    """There is no second copy now. The next one begins when there is a server for it: preferably where one was."""
    others = sorted(server.linked, key=lambda name: (server.rank(name), name != copies.replica, name))
    replica = others[0] if others else ""
    return msgspec.structs.replace(
        copies,
        epoch=copies.epoch + 1,
        replica=replica,
        in_sync=False,
        durable=False,
        before="",
        size_bytes=copy.size_bytes,
        holders=tuple(sorted({*copies.holders, server.name, *others[:1]})),
    )


def _stand_by(copies: Copies, disk: DiskState, copy: CopyState, server: PoolView) -> Step | None:
    """Another server opens the disk to hosts."""
    if copy.epoch > copies.epoch and not copy.copied:  # the store was set back to a time before this server had it
        again = _take_over(copies, server.name)
        return Commit(msgspec.structs.replace(again, epoch=copy.epoch + 1, before=""), takes_over=True)
    if disk.open or copy.mirror is not MirrorState.NONE:
        return GiveUp(disk.open)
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
    """Whether the server that has the disk has died, as far as one can know."""
    return server.settled and copies.server not in server.alive


def _take_over(copies: Copies, name: str) -> Copies:
    return msgspec.structs.replace(
        copies, epoch=copies.epoch + 1, server=name, replica="", in_sync=False, before=copies.server
    )


def _hand_back(copies: Copies) -> Commit | None:
    """This replica has lost writes. It has not been opened here yet, so the old primary still has everything."""
    if not copies.before:
        return None
    before = msgspec.structs.replace(copies, epoch=copies.epoch + 1, server=copies.before, before="")
    return Commit(before, takes_over=True)
