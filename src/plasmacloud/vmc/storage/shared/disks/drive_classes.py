"""Matches the drive classes that volumes ask for with the drives that servers report. These are pure functions."""

from collections.abc import Collection, Iterable

from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Copies, DiskServer


def offered_classes(servers: Iterable[DiskServer]) -> set[str]:
    return {drive.drive_class for server in servers for drive in server.drives} - {""}


def class_capacity(server: DiskServer, drive_class: str) -> int:
    """Return the total size of a server's drives of one class that work and are not being drained."""
    return sum(it.total_bytes for it in server.drives if it.has_class(drive_class) and not (it.problem or it.draining))


def can_store(server: DiskServer, classes: Collection[str]) -> bool:
    """Return whether a server has free space in each class. A draining drive is better than a missing replica."""
    return set(classes) <= {drive.drive_class for drive in server.drives if not (drive.problem or drive.full)}


def is_suitable(server: DiskServer, disk: str, classes: Collection[str]) -> bool:
    """Return whether a replica that needs these classes can stay on a server permanently."""
    if not server.drives:
        return not classes
    return disk not in server.stranded and all(class_capacity(server, each) for each in ("", *classes))


def misplaced_volumes(server: DiskServer, spec: VmSpec, copies: Copies) -> list[str]:
    """Return the existing volumes that a server does not hold on a drive of their class."""
    return [
        volume
        for volume, drive_class in spec.drive_classes.items()
        if (volume in copies.volumes if volume else copies.size_bytes)
        if (drive := server.drive_of(copies.disk, volume)) is None or not drive.has_class(drive_class)
    ]
