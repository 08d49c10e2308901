"""Summarizes the object store's health from the records of the servers and the healer."""

from typing import NamedTuple

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.layout import DiskLayout, too_many_orphans
from plasmacloud.lightningstor.records import HOLDS, ObjectDisk


class ObjectHealth(NamedTuple):
    """A health summary. ``safe``: any one machine may die. ``serving``: all objects are readable and writes work."""

    safe: bool
    serving: bool
    sentence: str


def object_health(layout: DiskLayout) -> ObjectHealth:
    """Return the object store's health, describing its most severe problem."""
    last, copies = layout.healing.last, layout.healing.copies
    machines, needed = len({disk.server for disk in layout.writable(b"")}), copies // 2 + 1
    away = sorted({disk.server for disk in layout.disks.values() if disk.id not in layout.free_bytes})
    if not layout.disks or (layout.link is not None and not layout.servers):
        return ObjectHealth(False, False, "No machine serves objects")
    if layout.link is not None:
        return ObjectHealth(layout.link.safe, layout.link.serving, layout.link.sentence)
    if outage := _describe_outage(layout) or _describe_missing_key(layout):
        return ObjectHealth(False, False, outage)
    if machines < needed:
        return ObjectHealth(False, False, f"Objects cannot be written: {machines} of {needed} machines have space")
    if last is not None and too_many_orphans(last, layout.accepted_orphans):
        said = (
            f"Garbage collection has stopped: {last.orphans} of {last.orphans + last.stripes} stripes belong to no "
            "object; run `plasma s3 rebuild`, or `plasma s3 heal --accept-orphans` if they are garbage"
        )
        return ObjectHealth(False, True, said)
    if away:
        return ObjectHealth(False, True, f"Objects are served without disks of {', '.join(away)}")
    if copies < 3 or machines == needed:
        return ObjectHealth(False, True, "Objects are served, but no machine failure can be tolerated")
    if last is not None and last.degraded:
        return ObjectHealth(False, True, f"{last.degraded} of {last.stripes} stripes of objects lack a copy")
    if not is_counted(layout):
        return ObjectHealth(False, True, "Objects are served, and their copies are being counted")
    return ObjectHealth(True, True, "Every object has all its copies: any one machine may die")


def _describe_outage(layout: DiskLayout) -> str:
    last = layout.healing.last
    if hold := HOLDS.get(layout.catalog.hold):
        return hold[0].upper() + hold[1:]
    if last is not None and last.missing:
        return f"The metadata store lacks {last.missing} records that the disks have; run `plasma s3 rebuild`"
    if shortage := max((server.shortage for server in layout.servers.values()), default=""):
        return f"New objects are refused: {shortage}"
    if last is not None and last.unreadable:
        return f"{last.unreadable} of {last.stripes} stripes of objects cannot be read"
    return ""


def _describe_missing_key(layout: DiskLayout) -> str:
    for key_id, versions in sorted(layout.healing.last.master_keys.items()) if layout.healing.last else ():
        if lacking := sorted(server.name for server in layout.servers.values() if key_id not in server.key_ids):
            return (
                f"{versions} encrypted object versions cannot be read on {', '.join(lacking)}; "
                f"add master key {key_id} to --encryption-key-file there"
            )
    return ""


def is_counted(layout: DiskLayout) -> bool:
    """Return whether a healing pass has counted all copies since the last change of a disk or incomplete write."""
    last = layout.healing.last
    changes = [
        layout.changed_at(key) for key in (records.HEAL_WANTED, *(records.DISKS + each for each in layout.disks))
    ]
    return last is not None and last.revision >= max(changes) and last.cataloged is not False


def describe_healing(layout: DiskLayout) -> str:
    """Describe the progress of the current healing pass, or return "" if none is running."""
    running = layout.healing.running
    if running is None:
        return ""
    said = f"healing: {running.done:.0%} checked, {format_size(running.copied_bytes)} copied"
    if not running.done:
        return said
    left_s = max(0, running.at_ms - running.began_ms) / 1000 * (1 - running.done) / running.done
    return f"{said}, about {format_duration(left_s)} to go"


def disk_rows(layout: DiskLayout) -> list[list[str]]:
    """Return a table row per disk: ID, machine, path, state, size and free space."""
    return [
        [
            disk.id,
            disk.server,
            disk.path,
            disk_state(layout, disk),
            format_size(disk.size_bytes),
            format_size(layout.free_bytes[disk.id]) if disk.id in layout.free_bytes else "",
        ]
        for disk in sorted(layout.disks.values(), key=lambda disk: (disk.server, disk.path))
    ]


def disk_state(layout: DiskLayout, disk: ObjectDisk) -> str:
    """Return a disk's state: ``well``, ``full``, ``leaving``, ``failed`` or ``away``."""
    if disk.leaving:
        return "leaving"
    if disk.id not in layout.free_bytes:
        return "failed" if disk.server in layout.servers else "away"
    return "well" if layout.free_bytes[disk.id] else "full"
