"""Decides how the primary brings a disk's volumes in line with the VM's spec. This is a pure function.

A volume or a larger size is recorded in `Copies`, and only then offered to the guest, once every in-sync replica has
it. A primary that takes over earlier starts again. Only `Volume.deleted` deletes data, never a missing entry.

A rollback is recorded before its first write, so that whichever replica is used next finishes it before a guest starts.
"""

from msgspec.structs import replace

from plasmacloud.vmc.model.live_restores import ARRIVALS, parse_live_restore
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.model.snapshots import is_rollback_pending, rollback_number
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Commit,
    Condition,
    MirrorState,
    OpenArrivals,
    ReplicaState,
    Step,
)
from plasmacloud.vmc.storage.shared.disks.steps import DiskState
from plasmacloud.vmc.storage.shared.disks.volume_changes import (
    AmendSpec,
    Grow,
    MakeVolume,
    RemoveVolume,
    Restore,
    after_deletion_of,
    with_recovered_volumes,
)

_NEW_MAP_BYTES = 1 << 20


def is_usable(copies: Copies | None, disk: DiskState, replica: ReplicaState) -> bool:
    """Return whether the replica has all of the record's volumes, as the source of a resync must."""
    if not disk.exists or replica.condition >= Condition.SUSPECT:
        return False
    if copies is None:
        return True
    if replica.sizes.get(ROOT, copies.size_bytes) < copies.size_bytes:
        return False
    return all(replica.sizes.get(name, -1) >= size for name, size in copies.volumes.items())


def with_volumes_of(replica: ReplicaState, copies: Copies, spec: VmSpec | None) -> Copies:
    """Return a restored record with the volumes and rollbacks of a replica that is newer than the record and the spec.

    The spec's entry for a name, which may be a deletion, was meant for the volume whose ID the restored record has.
    """
    own = replica.record or replace(  # Without its own record, assume that each request was carried out.
        copies,
        volumes={name: size for name, size in replica.sizes.items() if name != ROOT},
        volume_ids={},
        restored=(spec.rollback if spec else "") or copies.restored,
        restoring="",
    )
    volumes = {name: size for name, size in replica.sizes.items() if name in own.volumes}
    same = {name for name in copies.volumes if own.volume_ids.get(name, "") == copies.volume_ids.get(name)}
    described = same.intersection(volume.name for volume in spec.volumes) if spec else set()
    added = {name for name in volumes if name not in described or name in copies.recovered}
    deleted = {*copies.volumes, *copies.recovered} - own.volumes.keys()
    return replace(
        copies,
        since_ns=own.since_ns,
        size_bytes=replica.sizes[ROOT],
        volumes=volumes,
        volume_ids=own.volume_ids,
        recovered=tuple(sorted(added | deleted)),
        restored=own.restored,
        restoring=own.restoring,
    )


def with_volumes_left_on(replica: ReplicaState, copies: Copies) -> Copies:
    """Return the record with only those of its volumes that an outdated replica has. The others are created again."""
    own = replica.record or copies
    same = {name for name in own.volumes if copies.volume_ids.get(name) in (None, own.volume_ids.get(name))}
    volumes = {name: size for name, size in replica.sizes.items() if name in copies.volumes and name in same}
    # Without a map of its own for the latest live restore, the replica cannot tell what it lacks, so it starts again.
    has_map = ARRIVALS in replica.sizes and own.restored == copies.restored
    repeats = parse_live_restore(copies.restored) and ARRIVALS in {*copies.volumes, *replica.sizes} and not has_map
    restoring = copies.restored if repeats else own.restoring
    return replace(copies, size_bytes=replica.sizes[ROOT], volumes=volumes, restoring=restoring)


def needs_rollback(spec: VmSpec | None, copies: Copies) -> bool:
    return bool(_wanted_rollback(spec, copies))


def clear_finished_rollback(spec: VmSpec | None, copies: Copies) -> AmendSpec | None:
    """Return the step that removes a finished request, which would keep its snapshot or backup from being deleted."""
    if spec is None or not spec.rollback or is_rollback_pending(spec.rollback, copies.restored):
        return None
    return AmendSpec(replace(spec, rollback=""))


def _wanted_rollback(spec: VmSpec | None, copies: Copies) -> str:
    is_requested = spec is not None and is_rollback_pending(spec.rollback, copies.restored)
    return max(spec.rollback, copies.restoring, key=rollback_number) if spec and is_requested else copies.restoring


def _list_recovered(spec: VmSpec, copies: Copies) -> Step:
    names = sorted((copies.volumes.keys() & copies.recovered) - {JOURNAL, ARRIVALS})
    amended = with_recovered_volumes(spec, {name: copies.volumes[name] for name in names})
    amended = after_deletion_of(amended, set(copies.recovered) - copies.volumes.keys())
    return AmendSpec(amended) if amended != spec else Commit(replace(copies, recovered=()))


def is_unfinished(spec: VmSpec | None, copies: Copies, replica: ReplicaState) -> bool:
    """Return whether a guest that starts now would miss a volume, a rollback or the replay of a journal."""
    is_busy = bool(replica.task or replica.made - copies.volumes.keys())
    return is_busy or JOURNAL in replica.sizes or needs_rollback(spec, copies)


def next_volume_step(spec: VmSpec | None, copies: Copies, replica: ReplicaState, *, guest_has_run: bool) -> Step | None:
    """Return the next step. ``guest_has_run`` says that the VM's current generation may have used the disk."""
    if ARRIVALS in replica.sizes and replica.live_restore is None and not replica.task:
        return OpenArrivals()
    if spec is None or replica.task:
        return None
    if copies.recovered:
        return _list_recovered(spec, copies)
    gone = {volume.name for volume in spec.volumes if volume.deleted} - {ROOT}
    settled = replica.mirrors_in(MirrorState.READY).issuperset(copies.synced)
    sizes, rollback = copies.sizes, _wanted_rollback(spec, copies)
    is_live = parse_live_restore(rollback) is not None
    if replica.live_restore == "" and not is_live and (settled or ARRIVALS not in sizes):
        gone.add(ARRIVALS)
    if settled:  # Only its content decides whether a map is needed, so it is recorded wherever it is found.
        sizes |= {name: replica.sizes[name] for name in replica.sizes.keys() & {*sizes, *replica.made, ARRIVALS}}
    sizes = {name: size for name, size in sizes.items() if name not in gone}
    if sizes != copies.sizes:
        return Commit(replace(copies, size_bytes=sizes.pop(ROOT), volumes=sizes))
    if rollback and replica.restored == rollback:
        restored = max(rollback, copies.restored, key=rollback_number)
        return Commit(replace(copies, restored=restored, restoring=""))
    if not replica.task_may_retry:
        return None
    if rollback and not guest_has_run and not is_live:
        return _roll_back(copies, rollback)
    for name in sorted(gone & replica.sizes.keys()):
        return RemoveVolume(name)
    wanted = {volume.name: volume for volume in spec.volumes if volume.name not in {ROOT, *gone}}
    for name, size_bytes in ({ROOT: spec.disk_bytes} | {name: it.size_bytes for name, it in wanted.items()}).items():
        if name in sizes and size_bytes > replica.sizes[name]:
            return Grow(name, size_bytes)
    for name, volume in wanted.items():
        if name not in sizes and name not in replica.made:
            return MakeVolume(name, volume.image, volume.size_bytes)
    if (
        is_live and not guest_has_run
    ):  # It begins once every in-sync replica has the map and the volumes that it covers.
        if ARRIVALS not in replica.sizes:
            return MakeVolume(ARRIVALS, "", _NEW_MAP_BYTES)
        return _roll_back(copies, rollback) if sizes.keys() >= {*wanted, ARRIVALS} else None
    return None


def _roll_back(copies: Copies, rollback: str) -> Step:
    return Restore(rollback) if copies.restoring == rollback else Commit(replace(copies, restoring=rollback))
