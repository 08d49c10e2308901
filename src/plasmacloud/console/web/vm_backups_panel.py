"""The panel with a VM's backups and their actions. A page that shows it needs `viewers.ASSETS`."""

from plasmacloud.base.markup import Markup, el
from plasmacloud.console.web.forms.catalog import LOCKED, actions, button, has_deletion_protection
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.records import EVERYWHERE

NO_DESTINATION = "The cluster has no backup destination. An administrator must add one first, and then a job."


def backup_actions(scene: PageContext, vm: str) -> Markup:
    """Render those buttons that can succeed with the cluster's destinations."""
    return actions(
        button(scene, "vm backup create", vm=vm) if "default" in scene.backup_destinations else None,
        button(scene, "vm backup restore", vm=vm) if scene.backup_destinations else None,
    )


def backups_panel(scene: PageContext, vm: str) -> Markup:
    """Render the panel. Its script loads the table from the API, and again whenever a backup has changed the HTML."""
    if not scene.may("backup.read", vm):
        return el("p", "Your role does not allow reading backups.", class_="soft empty")
    if not scene.backup_destinations:
        return el("p", NO_DESTINATION, class_="soft empty")
    finished = (task.ended_ns for task in scene.tasks() if task.kind == "backup" and task.subject == vm)
    content = el(
        "div",
        backup_actions(scene, vm),
        el("div", el("p", "Loading the backups…", class_="soft"), class_="rows"),
        el("div", class_="backup-files stack") if scene.may("vm.export", vm) else None,
        class_="vm-backups",
        data_vm=vm,
        data_may_hold="true" if scene.may_in("backup.delete", EVERYWHERE) else None,
        data_locked=LOCKED if has_deletion_protection(scene, vm) else None,
        data_last_backup=str(max(finished, default=0)),
    )
    return el("div", content, class_="tab-list")
