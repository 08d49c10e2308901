"""The trash: the deleted VMs and disks that can still be restored."""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.service.trash import TrashEntry


def visible_trash(scene: PageContext) -> list[TrashEntry]:
    """Return the entries of the chosen project that the user may see, newest first."""
    return [it for it in reversed(scene.trash()) if scene.selects(it.vm) and scene.may("vm.read", it.vm)]


def trash_panel(scene: PageContext) -> Markup:
    """Render the entries that match the page's search."""
    terms = scene.query.get("q", "").lower().split()
    rows = [_row(scene, entry) for entry in visible_trash(scene) if all(term in entry.label for term in terms)]
    head = ["VM or disk", "ID", "size", "deleted", "expires", components.ACTIONS]
    later = ["After that, a VM can be restored only from its ", el("a", "backups", href="/backups"), "."]
    note = el(
        "p",
        "An entry is purged when it expires, or earlier if its pool runs out of space. ",
        later,
        class_="soft empty",
    )
    return join([components.listing("Trash", head, rows), note if rows else None])


def _row(scene: PageContext, entry: TrashEntry) -> list[Child]:
    values = {"entry": entry.id, "label": entry.label}
    return [
        entry.label,
        el("code", entry.id),
        components.size(sum(entry.disks.values()) >> 20),
        components.moment(entry.deleted_ns),
        components.moment(entry.expires_ns) if entry.expires_ns else "when it is purged",
        actions(
            button(scene, "trash restore", **values) if scene.may("vm.put", entry.vm) else None,
            button(scene, "trash purge", **values) if scene.may("vm.delete", entry.vm) else None,
        ),
    ]
