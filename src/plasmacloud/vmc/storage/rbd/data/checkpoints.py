"""Decides which points in time a disk no longer needs. This is a pure function.

A checkpoint holds on to all data that the guest overwrites, and no backup reports its success to the pool. But a
request for the changes since a checkpoint shows that its backup exists. Without its checkpoint, a backup is a full one.
"""

from collections.abc import Mapping
from typing import Final

from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdSnapshot

MAX_CHECKPOINTS: Final = 8
MAX_AGE_S: Final = 35 * 86400.0


def obsolete_snapshots(snapshots: Mapping[str, RbdSnapshot], now_s: float) -> set[str]:
    """Return the IDs of the snapshots to delete once nothing uses them. ``snapshots`` begins with the oldest."""
    obsolete = {name for name, it in snapshots.items() if not it.is_complete or it.purpose == "export"}
    checkpoints = {name: it for name, it in snapshots.items() if it.purpose == "checkpoint" and it.is_complete}
    successors = {checkpoint.since: name for name, checkpoint in checkpoints.items()}
    for name, checkpoint in checkpoints.items():
        is_superseded = successors.get(name) in successors
        was_retried = checkpoint.since and successors[checkpoint.since] != name and name not in successors
        if is_superseded or was_retried or now_s - checkpoint.created_s > MAX_AGE_S:
            obsolete.add(name)
    return obsolete.union([name for name in checkpoints if name not in obsolete][:-MAX_CHECKPOINTS])
