"""The table of the deleted VMs that still have backups."""

from collections.abc import Mapping

from plasmacloud.backup.records import Usage
from plasmacloud.base.markup import Child, Markup
from plasmacloud.base.units import format_size
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.choices import entries_of_deleted_vms
from plasmacloud.console.web.page_context import PageContext


def deleted_vm_backups(scene: PageContext, usages: Mapping[str, Usage]) -> Markup:
    """Render the table for an administrator, or nothing if there are no such backups."""
    rows: list[list[Child]] = []
    for identity, entries in entries_of_deleted_vms(scene).items():
        latest = max(entries, key=lambda each: each.newest.taken_ns)
        if scene.selects(name := latest.folder.removeprefix("vms/")):
            is_reused = name in scene.snapshot.inventory.vms  # The folder's space then counts for the new VM.
            restore = button(scene, "vm backup restore", vm=name) if not is_reused else None
            purge = button(scene, "backup purge", identity=identity)
            space = space_cells(scene, "" if is_reused else latest.folder, usages) if usages else []
            count, newest = sum(each.count for each in entries), components.moment(latest.newest.taken_ns)
            rows.append([name, identity, count, newest, *space, actions(restore, purge)])
    head = ["VM", "identity", "backups", "newest", *["space", "locked until"] * bool(usages), components.ACTIONS]
    return components.listing("Backups of deleted VMs", head, rows)


def space_cells(scene: PageContext, source: str, usages: Mapping[str, Usage]) -> list[Child]:
    """Render a source's space at all destinations, and the latest end of the locks of its newest backups."""
    measured = [usage.sources[source] for usage in usages.values() if source in usage.sources]
    until_ns = max((until_ns for _, until_ns in measured), default=0)
    return [
        format_size(sum(used_bytes for used_bytes, _ in measured)) if measured else "–",
        components.moment(until_ns) if until_ns > scene.snapshot.now_ns else "–",
    ]
