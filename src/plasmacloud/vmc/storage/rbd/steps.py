"""Decides which server is the primary of a disk in Ceph, and what it does next. These are pure functions.

The `Export` record proves a fence for the same reasons as in `shared.disks.steps`: it is written only when no client
of another generation can write, and no generation below the highest one seen is ever opened.
"""

import zlib
from collections.abc import Mapping
from enum import Enum
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.model.snapshots import is_copy, is_rollback_pending
from plasmacloud.vmc.model.storage_records import ROOT, Copies, Export, RbdAccess
from plasmacloud.vmc.storage.rbd.guest_users import user_name
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord
from plasmacloud.vmc.storage.shared.disks.steps import Vm, Write, report_problem
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec, after_deletion_of

BACKEND: Final = "Ceph"


class ServerView(msgspec.Struct, frozen=True, kw_only=True):
    """What a server knows about itself and its pool."""

    name: str
    pool: str
    ceph_pool: str
    address: str
    shared_user: str = ""  # the Ceph user of all guests, if they have none of their own
    store_id: int = 0  # the cluster ID of the store that it reads
    healthy: Mapping[str, str] = {}  # by host: the live server that reaches Ceph
    settled: bool = False  # whether the other servers have had time to register


class DiskState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a disk on its primary."""

    record: DiskRecord
    needs_grant: bool = False
    has_work: bool = False  # its volumes differ from the spec
    is_working: bool = False
    is_removed: bool = False
    progress: str = ""
    problem: str = ""  # why the last work on its volumes has failed
    may_retry: bool = True


class Action(Enum):
    """A step that changes the disk in Ceph."""

    ADVANCE = "record the owner's generation, and fence all others"
    CLOSE = "fence the open generation"
    FENCE = "finish an interrupted fence"
    OPEN = "open the recorded generation"
    GRANT = "update the capabilities of the guest's user"
    WORK = "start to bring the volumes in line with the spec"
    REMOVE = "delete the images"


class Commit(msgspec.Struct, frozen=True):
    """Write the disk's `Copies`, or delete it."""

    copies: Copies | None


Step = Action | AmendSpec | Commit | Write


def claim(vm: Vm, server: ServerView) -> Commit | None:
    """Return the step that makes this server the primary, if it should be.

    That is the server on the VM's host, so that a failover waits for no other machine. Any server can stand in for it.
    """
    copies, spec, owner = vm.copies, vm.current_spec, vm.owner
    if copies is None:
        if spec is None or owner is None or owner.generation < 1:
            return None
        copies = new_copies(spec)
    if copies.pool != server.pool or not copies.backend or copies.server == server.name:
        return None
    chosen, healthy = server.healthy.get(owner.host if owner else ""), sorted(server.healthy.values())
    if chosen is None and healthy and copies.server not in healthy and (server.settled or not copies.server):
        chosen = healthy[zlib.crc32(copies.disk.encode()) % len(healthy)]
    if chosen != server.name:
        return None
    epoch = copies.epoch + 1
    return Commit(replace(copies, server=chosen, holders=(chosen,), epoch=epoch, term=epoch))


def new_copies(spec: VmSpec) -> Copies:
    """Return the record of a disk that has no primary yet."""
    copies = Copies(vm=spec.name, uuid=spec.uuid, pool=spec.pool, epoch=0, server="", backend=BACKEND)
    return replace(copies, original_name=spec.original_name, since_ns=spec.created_ns)


def next_step(vm: Vm, disk: DiskState, server: ServerView) -> Step | None:
    """Return the primary's next step, or None if there is nothing to do."""
    copies, spec, owner, record = vm.copies, vm.current_spec, vm.owner, disk.record
    assert copies is not None
    if record.is_fencing:
        return Action.FENCE
    if copies.deleted:
        return _remove(vm, copies, disk)
    if owner is None:
        return None
    if _is_another_disk(copies, record):
        if spec is not None and spec.deleted and not owner.host:
            return Commit(replace(copies, deleted=True))
        return report_problem(vm, "Ceph has another disk of this name; restore the VM under a new name")
    if _has_forgotten_guest(owner, record, server):
        return Action.CLOSE
    if owner.generation < record.generation:  # The store was restored. The controller continues above this generation.
        return _publish(vm, disk, server)
    if owner.generation > record.generation:
        is_leaving = server.healthy.get(owner.host, server.name) != server.name  # Two fences would delay each other.
        return None if is_leaving else Action.ADVANCE
    if not owner.host and (record.open_generation or record.users):
        return Action.CLOSE
    if spec is None:
        return _publish(vm, disk, server)
    if spec.deleted and not owner.host:
        return Commit(replace(copies, deleted=True))
    if copies.size_bytes and ROOT not in record.volumes:
        return report_problem(vm, f"the Ceph pool {server.ceph_pool} has no record of the disk", data_missing=True)
    if not spec.deleted and (described := with_contents(copies, record)) != copies:
        # The spec comes first: only the restored record tells a deleted volume from one that is yet to be created.
        amended = after_deletion_of(spec, copies.volumes.keys() - record.volumes.keys())
        return Commit(described) if amended == spec else AmendSpec(amended)
    return _serve(vm, spec, owner, disk, server)


def _serve(vm: Vm, spec: VmSpec, owner: Owner, disk: DiskState, server: ServerView) -> Step | None:
    record = disk.record
    exists = ROOT in record.volumes
    if not (exists or owner.host or is_copy(spec)):
        return _publish(vm, disk, server)
    if disk.has_work and disk.may_retry and not disk.is_working:
        return Action.WORK
    if record.open_generation:
        return Action.GRANT if disk.needs_grant else _publish(vm, disk, server)
    rolls_back = bool(record.restoring) or is_rollback_pending(spec.rollback, record.restored)
    boots = bool(owner.host) and owner.generation != owner.next_generation
    is_trusted = record.store_id == server.store_id  # Until then, a new guest would count as a forgotten one.
    if not exists or rolls_back or (owner.host and not is_trusted) or (boots and disk.has_work and not disk.problem):
        status = disk.problem or disk.progress
        return report_problem(vm, status, rollback_fails=rolls_back and bool(disk.problem)) if status else None
    return Action.OPEN if owner.host else _publish(vm, disk, server)


def _has_forgotten_guest(owner: Owner, record: DiskRecord, server: ServerView) -> bool:
    """Return whether the open generation was started after the backup from which the store was restored.

    The controller may assign that number again, to another host, before the pool has told it the highest one.
    """
    if not record.open_generation or record.store_id == server.store_id:
        return False
    is_assigned_again = owner.generation == record.generation and owner.phase is Phase.FENCING
    return is_assigned_again or owner.generation < record.generation


def _is_another_disk(copies: Copies, record: DiskRecord) -> bool:
    """Return whether a VM from a backup meets the disk of its predecessor, which the store has lost."""
    return bool(record.volumes) and not copies.size_bytes and copies.since_ns != record.since_ns


def _remove(vm: Vm, copies: Copies, disk: DiskState) -> Step | None:
    is_newer = disk.record.since_ns > copies.since_ns  # A restored store has deleted the predecessor of this disk.
    if not (disk.is_removed or is_newer or _is_another_disk(copies, disk.record)):
        return Action.REMOVE
    spec = vm.current_spec
    if vm.owner is None or spec is None or not spec.deleted:
        return Commit(None)
    return _write(vm, Export(uuid=vm.uuid, generation=vm.owner.generation, name="", disk_removed=True))


def with_contents(copies: Copies, record: DiskRecord) -> Copies:
    """Return the store's record with what Ceph knows of the disk."""
    sizes = record.sizes
    return replace(
        copies,
        since_ns=record.since_ns,
        awaited=(),
        recovered=(),
        size_bytes=sizes.pop(ROOT, 0),
        volumes=sizes,
        volume_ids={volume: record.volumes[volume].id for volume in sizes},
        restored=record.restored,
        restoring=record.restoring,
    )


def _publish(vm: Vm, disk: DiskState, server: ServerView) -> Write | None:
    record = disk.record
    assert not record.is_fencing
    assert record.open_generation in (0, record.generation)
    export = Export(
        uuid=vm.uuid,
        generation=record.generation,
        name="",
        proof="blocklist",
        closed=(vm.export_name(record.fenced_generation), *record.fenced) if record.fenced_generation else (),
        closed_ns=record.fenced_ns,
        volume_problem=disk.problem,
    )
    if record.open_generation and vm.disk:
        access = RbdAccess(
            pool=server.pool,
            ceph_pool=server.ceph_pool,
            disk=vm.disk,
            user=server.shared_user or user_name(server.ceph_pool, server.pool, vm.disk, record.generation),
            images={volume: (image.namespace, image.name) for volume, image in record.volumes.items()},
        )
        export = replace(export, name=vm.export_name(record.generation), address=server.address, rbd=access)
        export = replace(export, opened_ns=record.opened_ns, volumes=record.sizes)
    return _write(vm, export)


def _write(vm: Vm, export: Export) -> Write | None:
    return None if export == vm.export else Write(export)
