"""Keeps a disk's history up to date, in its record and on its replicas. These are pure functions.

Before a primary acknowledges a write, it has committed a mark for the current epoch and saved it locally. So a replica
that was dropped earlier lacks that mark, and `recovery_steps` can tell so even after the store has forgotten it.
Secondaries save the mark when they see the record. An idle disk gets no new marks, so its replicas do not diverge.

The marks travel in the commits and metadata writes that a takeover makes anyway, so they do not delay it.
"""

import zlib

from msgspec.structs import replace

from plasmacloud.vmc.model.disk_history import UNTRACKED, History, Mark, extended
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    Commit,
    Detach,
    PoolView,
    ReplicaState,
    SaveHistory,
    Step,
    VolumeStep,
)
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import is_usable
from plasmacloud.vmc.storage.shared.disks import membership
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Open, Vm, Write, report_problem


def with_history(step: Step | None, vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    """Return ``step`` with the replica history that it must record, or a step that has to precede it."""
    copies = vm.copies
    if isinstance(step, Commit) and copies is None and vm.spec is not None:
        return replace(step, copies=replace(step.copies, store_id=server.store_id, since_ns=vm.spec.created_ns))
    if copies is None or copies.deleted or vm.owner is None:
        return step
    in_use = bool(vm.owner.host or replica.task or replica.ahead)
    if isinstance(step, Commit):
        after = replace(step.copies, store_id=server.store_id) if server.name in copies.complete else step.copies
        after = replace(after, history=copies.known_history)  # Later epochs must not count as untracked.
        if after.server == server.name and not after.deleted and is_usable(after, disk, replica):
            after = replace(after, history=_continued(copies, replica))
            after = _advanced(copies, after, server, in_use=in_use or bool(disk.open))
        return replace(step, copies=after)
    if copies.forced or not is_usable(copies, disk, replica):
        return step
    is_tracked = copies.known_history[-1][0] != UNTRACKED
    # After a restore, a replica waits for the peers in its saved record, so a new peer is saved before its resync.
    knows_peers = membership.members(copies) <= membership.members(replica.record)
    is_saved = not is_tracked or (copies.history == replica.history and knows_peers)
    if isinstance(step, Adopt):
        return step if is_saved else replace(step, record=copies)
    if copies.server != server.name:
        is_linked = server.name in copies.synced and copies.link_epoch(server.name) in replica.incoming
        return SaveHistory(copies) if step is None and is_linked and not (is_saved or replica.pausing) else step
    allows_writes = _allows_writes(step, disk, replica)
    if replica.was_secondary or not (allows_writes or step is None or isinstance(step, Attach)):
        return step
    mark = _current_mark(copies, server)
    if (allows_writes or (disk.open and in_use) or not is_tracked) and copies.history[-1:] != (mark,):
        return Commit(replace(copies, history=extended(copies.known_history, mark), store_id=server.store_id))
    if is_saved:
        return step
    if replica.pausing:
        return report_problem(vm, "the pool cannot write the disk's metadata") if isinstance(step, Open) else None
    return SaveHistory(copies)


def _allows_writes(step: Step | None, disk: DiskState, replica: ReplicaState) -> bool:
    """Return whether the step allows writes with a different set of replicas or volumes than before."""
    if isinstance(step, Detach):
        return bool(disk.open or replica.task)
    return isinstance(step, Open | VolumeStep) or (isinstance(step, Write) and bool(step.export.name))


def _continued(copies: Copies, replica: ReplicaState) -> History:
    """Return the history that the primary continues.

    A promoted replica continues its own, so that a newer one counts as diverged when it returns. If the operator has
    chosen between diverged replicas, the record's history already supersedes the others.
    """
    if copies.forced and copies.server not in copies.diverged:
        return replica.history
    return copies.known_history


def _advanced(before: Copies, after: Copies, server: PoolView, *, in_use: bool) -> Copies:
    """Return the record that a primary commits, with a new mark if the data may change, and IDs for new volumes."""
    is_changed = before.forced or after.contents != before.contents
    if is_changed:
        after = membership.in_epoch_above(after, after.epoch)
    if not (in_use or is_changed):
        return after
    branch, epoch = _current_mark(after, server)
    ids = {name: each for name, each in after.volume_ids.items() if name in after.volumes}
    if not before.forced:
        ids |= dict.fromkeys(sorted(after.volumes.keys() - before.volumes.keys()), f"{branch}-{epoch}")
    return replace(after, history=extended(after.history, (branch, epoch)), volume_ids=ids)


def _current_mark(copies: Copies, server: PoolView) -> Mark:
    seed = f"{server.incarnation}/{copies.since_ns}/{copies.term}"
    return f"{zlib.crc32(seed.encode()):08x}", copies.epoch
