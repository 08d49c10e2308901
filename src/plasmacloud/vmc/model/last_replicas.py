"""Decides what becomes of each disk when machines stop. No I/O.

A stopping host's agent and a stopping machine's supervisor both wait for the disks whose last complete replica is about
to go. They share this rule, so that neither gives up a disk for which the other still waits.
"""

from collections.abc import Iterable, Mapping, Set
from enum import Enum

import msgspec

from plasmacloud.vmc.model.storage_records import Copies, DiskServer


class ReplicaMachines(msgspec.Struct, frozen=True):
    """The machines whose running storage servers have a replica of one disk."""

    complete: frozenset[str] = frozenset()  # They can serve the disk with every acknowledged write.
    joining: frozenset[str] = frozenset()  # Their replica is being resynced.
    holders: frozenset[str] = frozenset()  # They have a replica, which may be outdated.


class DiskState(Enum):
    """What a machine's stop means for a disk."""

    UNAFFECTED = "unaffected"  # The machine has no complete replica, or a machine that stays has one too.
    RESYNCING = "resyncing"  # A machine that stays is catching up.
    QUEUED = "queued"  # A machine that stays has an outdated replica, which waits for the resyncs of other disks.
    OUTDATED = "outdated"  # A machine that stays has an outdated replica, but no resync is running.
    STRANDED = "stranded"  # No machine that stays has a replica.


CATCHING_UP = (DiskState.RESYNCING, DiskState.QUEUED)


def replica_machines(disks: Iterable[Copies], servers: Iterable[DiskServer]) -> dict[str, ReplicaMachines]:
    """Return where the replicas of the built-in pools' disks are, by the disks' UUIDs."""
    machines: dict[str, set[str]] = {}  # by server: its own machine, and those of its standbys
    for server in servers:
        machines.setdefault(server.stands_in_for or server.name, set()).add(server.host or server.name)

    def of(names: Iterable[str]) -> frozenset[str]:
        return frozenset(machine for name in names for machine in machines.get(name, ()))

    return {
        disk.uuid: ReplicaMachines(of(disk.complete), of([disk.joining]), of(disk.holders))
        for disk in disks
        if not (disk.deleted or disk.backend)
    }


def disk_states(machine: str, gone: Set[str], disks: Mapping[str, ReplicaMachines]) -> dict[str, DiskState]:
    """Classify the disks for the stop of ``machine``. ``gone`` has it and the other machines that it cannot rely on.

    A server resyncs only a few disks at a time, and the records do not show its queue. An outdated replica therefore
    counts as queued while any disk of this machine is being resynced to a machine that stays.
    """
    is_sending = any(machine in disk.complete and disk.joining - gone for disk in disks.values())

    def state_of(disk: ReplicaMachines) -> DiskState:
        if machine not in disk.complete or disk.complete - gone:
            return DiskState.UNAFFECTED
        if disk.joining - gone:
            return DiskState.RESYNCING
        if disk.holders - gone:
            return DiskState.QUEUED if is_sending else DiskState.OUTDATED
        return DiskState.STRANDED

    return {uuid: state_of(disk) for uuid, disk in disks.items()}
