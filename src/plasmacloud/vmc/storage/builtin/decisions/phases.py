"""The states of a replica as one table: (role, health) -> phase. `steps` has one function for each phase.

Role, health and phase are not stored. They are derived from the record and the replica's metadata before each step.
"""

from enum import Enum
from typing import Final

import msgspec

from plasmacloud.vmc.model.records import Owner
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Condition, PoolView, ReplicaState
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import is_usable
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm


class Role(Enum):
    """The role that the disk's record gives a replica, combined with the replica's previous role."""

    PRIMARY = "the primary"
    SUCCESSOR = "a secondary that the record has made the primary"
    PROMOTED = "an outdated replica that an operator has made the primary"
    DELETED = "the primary of a deleted disk"
    SECONDARY = "an in-sync secondary"
    JOINING = "the target of a resync"
    DROPPED = "neither a primary nor a secondary"
    DEPOSED = "a former primary that still has exports, mirrors or a task"
    # For a replica with a history, `recovery_steps` corrects a restored record before these two can arise.
    REPLACED = "the primary in a restored record, which became a secondary later"
    FORGOTTEN = "a primary whose takeover a restored record lacks"


class Health(Enum):
    """The worst thing that is known about a replica."""

    HEALTHY = "no fault is known"
    AILING = "its drive hangs or cannot write, but has lost nothing"
    UNVERIFIED = "it has lost checksums, but no data"
    FAILED = "it is a whole disk, but may lack writes that its role requires"
    UNUSABLE = "its files are incomplete, or have gone back in time"
    ABSENT = "it has no root volume"


class Phase(Enum):
    """What a replica does."""

    SERVING = "it settles its mirrors, and then exports the disk"
    YIELDING = "it hands the disk to a secondary, and serves it only if there is none"
    UNAVAILABLE = "it hands the disk to a secondary, or reports the loss"
    TAKING_OVER = "it closes the old primary's export, and records its new role"
    DECLINING = "it passes the role on, or reports the loss"
    ACCEPTING = "it accepts a promotion with the data that it has"
    DELETING = "it closes and deletes the disk"
    FOLLOWING = "it receives the primary's writes, and takes over from a lost primary if it is in sync"
    LEAVING = "it leaves the in-sync set"
    IDLE = "it is kept until the disk has enough other replicas"
    STEPPING_DOWN = "it closes its exports and mirrors"
    WAITING = "it waits for the real primary, or for an operator"
    RECLAIMING = "it records again that it is the primary"


TABLE: Final[dict[tuple[Role, Health], Phase]] = {
    (role, health): phase
    for role, phases in {
        # The columns are HEALTHY, AILING, UNVERIFIED, FAILED, UNUSABLE and ABSENT.
        Role.PRIMARY: [Phase.SERVING, *[Phase.YIELDING] * 3, Phase.UNAVAILABLE, Phase.YIELDING],
        Role.SUCCESSOR: [Phase.TAKING_OVER] * 3 + [Phase.DECLINING] * 3,
        Role.SECONDARY: [Phase.FOLLOWING] + [Phase.LEAVING] * 5,
        Role.JOINING: [Phase.FOLLOWING] * 6,
        Role.DROPPED: [Phase.IDLE] * 6,
        Role.DEPOSED: [Phase.STEPPING_DOWN] * 6,
        Role.PROMOTED: [Phase.ACCEPTING] * 6,
        Role.DELETED: [Phase.DELETING] * 6,
        Role.REPLACED: [Phase.WAITING] * 6,
        Role.FORGOTTEN: [Phase.RECLAIMING] * 6,
    }.items()
    for health, phase in zip(Health, phases, strict=True)
}


class Situation(msgspec.Struct, frozen=True):
    """Everything on which the step of a phase depends."""

    vm: Vm
    owner: Owner
    copies: Copies
    disk: DiskState
    """The state of the disk. An unusable replica counts as absent, unless it is to be promoted or deleted."""
    replica: ReplicaState
    server: PoolView
    role: Role
    health: Health

    @property
    def has_flushed_writes(self) -> bool:
        """Whether a secondary still has all flushed writes. Under release 0.2.0, a reboot could lose them."""
        return self.replica.intact or self.copies.durable


def assess(vm: Vm, owner: Owner, copies: Copies, disk: DiskState, replica: ReplicaState, server: PoolView) -> Situation:
    """Derive the role and the health of this server's replica."""
    if disk.exists and not (copies.deleted or copies.forced or is_usable(copies, disk, replica)):
        disk = msgspec.structs.replace(disk, exists=False)
    is_primary = copies.server == server.name
    role = _primary_role(copies, replica) if is_primary else _other_role(copies, disk, replica, server.name)
    if not disk.exists:
        health = Health.UNUSABLE if ROOT in replica.sizes else Health.ABSENT
    elif replica.condition >= Condition.FAILED or _is_behind(role, vm, copies, disk, replica, server.name):
        health = Health.FAILED
    elif replica.condition is Condition.UNVERIFIED:
        health = Health.UNVERIFIED
    elif server.peer(server.name).failing or (is_primary and replica.ailing):  # A primary drops an ailing secondary.
        health = Health.AILING
    else:
        health = Health.HEALTHY
    return Situation(vm, owner, copies, disk, replica, server, role, health)


def _primary_role(copies: Copies, replica: ReplicaState) -> Role:
    if copies.deleted or copies.forced:
        return Role.DELETED if copies.deleted else Role.PROMOTED
    if replica.was_secondary:
        return Role.REPLACED if copies.epoch < replica.epoch else Role.SUCCESSOR
    return Role.PRIMARY


def _other_role(copies: Copies, disk: DiskState, replica: ReplicaState, name: str) -> Role:
    if replica.epoch > copies.epoch and not (replica.was_secondary or replica.history):
        return Role.FORGOTTEN
    if disk.open or replica.mirrors or replica.task:
        return Role.DEPOSED
    if name in copies.synced:
        return Role.SECONDARY
    return Role.JOINING if name == copies.joining else Role.DROPPED


def _is_behind(role: Role, vm: Vm, copies: Copies, disk: DiskState, replica: ReplicaState, name: str) -> bool:
    """Return whether the replica's metadata is older than the store's records prove it should be."""
    if role is Role.SECONDARY:
        return not replica.was_secondary or replica.epoch < copies.joined_in(name)
    return role is Role.PRIMARY and not copies.before and vm.published_generation > disk.generation
