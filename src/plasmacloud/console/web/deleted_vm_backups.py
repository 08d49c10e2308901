"""The table of the deleted VMs that still have backups."""

import msgspec

from plasmacloud.backup.catalog.entries import BY_FOLDER, Entry
from plasmacloud.base.markup import Child, Markup
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.records import EVERYWHERE


def deleted_vm_backups(scene: PageContext) -> Markup:
    """Render the table for an administrator, or nothing if there are no such backups."""
    if not scene.may_in("cluster.admin", EVERYWHERE):
        return Markup()
    current = {"", *(vm.spec.uuid for vm in scene.snapshot.inventory.vms.values() if vm.spec is not None)}
    deleted: dict[str, list[Entry]] = {}
    for key in scene.view:
        if key.startswith(f"{BY_FOLDER}vms/") and (identity := key.rpartition("/")[2]) not in current:
            deleted.setdefault(identity, []).append(msgspec.json.decode(scene.view[key].value, type=Entry))
    rows: list[list[Child]] = []
    for identity, entries in deleted.items():
        latest = max(entries, key=lambda each: each.newest.taken_ns)
        if scene.selects(name := latest.folder.removeprefix("vms/")):
            count, purge = sum(each.count for each in entries), button(scene, "backup purge", identity=identity)
            rows.append([name, identity, count, components.moment(latest.newest.taken_ns), actions(purge)])
    head = ["VM", "identity", "backups", "newest", components.ACTIONS]
    return components.listing("Backups of deleted VMs", head, rows)
