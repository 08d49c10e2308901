"""Decides how the primary brings a disk's volumes in line with the VM's spec. This is a pure function.

A volume or a larger size is recorded in `Copies`, and only then offered to the guest, once every in-sync replica has
it. A primary that takes over earlier starts again. Only `Volume.deleted` deletes data, never a missing entry.
"""

import msgspec

from plasmacloud.vmc.model.records import Copies, VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.replication.state import (
    Commit,
    Grow,
    MakeVolume,
    MirrorState,
    PoolView,
    RemoveVolume,
    ReplicaState,
    Restore,
    Step,
)


def recorded_sizes(copies: Copies) -> dict[str, int]:
    """Return the sizes of the volumes that every in-sync replica has."""
    return {ROOT: copies.size_bytes, **copies.volumes}


def needs_rollback(spec: VmSpec | None, copies: Copies) -> bool:
    return spec is not None and spec.rollback not in ("", copies.restored)


def is_unfinished(spec: VmSpec | None, copies: Copies, copy: ReplicaState) -> bool:
    """Return whether a guest that starts now would miss a volume or a rollback that is about to be ready."""
    return bool(copy.task or copy.made - copies.volumes.keys()) or needs_rollback(spec, copies)


def next_volume_step(
    spec: VmSpec | None, copies: Copies, copy: ReplicaState, server: PoolView, *, guest_has_run: bool
) -> Step | None:
    """Return the next step. ``guest_has_run`` says that the VM's current generation may have used the disk."""
    if spec is None or copy.task:
        return None
    gone = {volume.name for volume in spec.volumes if volume.deleted} - {ROOT}
    settled = all(name in copy.mirrors and copy.mirrors[name].state is MirrorState.READY for name in copies.synced)
    sizes = recorded_sizes(copies)
    if settled:
        sizes |= {name: copy.sizes[name] for name in copy.sizes.keys() & {*sizes, *copy.made}}
    sizes = {name: size for name, size in sizes.items() if name not in gone}
    if sizes != recorded_sizes(copies):
        return Commit(msgspec.structs.replace(copies, size_bytes=sizes.pop(ROOT), volumes=sizes))
    if needs_rollback(spec, copies) and copy.restored == spec.rollback:
        return Commit(msgspec.structs.replace(copies, restored=spec.rollback))
    if not copy.task_may_retry or server.legacy.intersection(copies.synced):
        return None
    if needs_rollback(spec, copies) and not guest_has_run:
        return Restore(spec.rollback)
    for name in sorted(gone & copy.sizes.keys()):
        return RemoveVolume(name)
    wanted = {volume.name: volume for volume in spec.volumes if volume.name not in {ROOT, *gone}}
    for name, size_bytes in ({ROOT: spec.disk_bytes} | {name: it.size_bytes for name, it in wanted.items()}).items():
        if name in sizes and size_bytes > copy.sizes[name]:
            return Grow(name, size_bytes)
    for name, volume in wanted.items():
        if name not in sizes and name not in copy.made:
            return MakeVolume(name, volume.image, volume.size_bytes)
    return None
