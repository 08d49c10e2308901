"""The conditions of the drives of storage servers."""

from collections.abc import Iterator

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.storage_records import DiskServer


def drive_conditions(snapshot: Snapshot) -> Iterator[Condition]:
    """Yield the drives that have failed, and the volumes that cannot move to a suitable drive."""
    for server in snapshot.disks.servers.values():
        if server.problem:
            continue  # The whole server is reported.
        for drive in server.drives:
            effect = Effect.NOTE if drive.draining and not drive.files else Effect.WARN
            if drive.problem:
                yield _condition(server, "drive", drive.path, f"cannot use {drive.path}: {drive.problem}", effect)
        for reason in sorted(set(server.stranded.values())):
            message = f"cannot move a disk between its drives: {reason}"
            yield _condition(server, "drive-move", reason, message, Effect.NOTE)


def _condition(server: DiskServer, kind: str, subject: str, message: str, effect: Effect) -> Condition:
    machine, command = server.host or server.name, "plasma pool drive list"
    return Condition(machine=machine, kind=kind, subject=subject, message=message, effect=effect, command=command)
