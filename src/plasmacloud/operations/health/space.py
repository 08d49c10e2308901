"""The file systems that are filling up, each with its largest users."""

from typing import Final

from msgspec.structs import replace

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.base.units import format_size
from plasmacloud.control.conditions import SPACE, Condition, Effect
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.drives import FileSystemUsage

_LARGEST: Final = 3


def space_conditions(snapshot: Snapshot) -> list[Condition]:
    """Return one condition for each file system. Its machine knows the roles on it, and a storage server the VMs.

    Only a full one changes the verdict, so that a cluster which is merely well used can still be upgraded.
    """
    reported = (each for conditions in snapshot.inventory.conditions.values() for each in conditions)
    conditions = {(each.machine, each.subject): each for each in reported if each.kind == SPACE}
    for server in snapshot.disks.servers.values():
        for usage in (each for each in server.file_systems if each.level):
            machine, effect = server.host or server.name, Effect.WARN if usage.level is Fullness.FULL else Effect.NOTE
            condition = conditions.get((machine, usage.mount))
            if condition is None or not condition.effect.includes(effect):  # Only the server notices refused writes.
                message = usage.level.describe(usage.mount)
                condition = Condition(machine=machine, kind=SPACE, subject=usage.mount, message=message, effect=effect)
            conditions[machine, usage.mount] = replace(condition, message=condition.message + _details(snapshot, usage))
    listed = (replace(each, command="plasma pool drive list") for each in conditions.values())
    return sorted(listed, key=lambda each: (each.effect is Effect.NOTE, each.machine, each.subject))


def _details(snapshot: Snapshot, usage: FileSystemUsage) -> str:
    copies = snapshot.disks.copies
    disks = sorted(sorted(usage.replicas.keys() & copies.keys()), key=usage.used_by, reverse=True)[:_LARGEST]
    largest = ", ".join(f"{copies[disk].vm} ({format_size(usage.used_by(disk))})" for disk in disks)
    return f"; {format_size(usage.free_bytes)} is free" + (f"; largest VMs: {largest}" if largest else "")
