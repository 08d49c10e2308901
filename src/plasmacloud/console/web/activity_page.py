"""The activity page: running tasks, the task history, the audit log, events and drills."""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.base.units import format_elapsed
from plasmacloud.common.tasks.records import TaskState
from plasmacloud.console.web import components, paging, viewers
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.task_pages import history_table, progress_of
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.vmc.service.tasks import DERIVED_KINDS, Task, find_tasks

_EVENTS = 100
_DRILLS = 20
_TASKS = 100
_TO_CANCEL = {"drain": "host.drain", "rebalance": "cluster.change", "migrate": "vm.migrate", "move": "vm.put"}
_OF_CLUSTER = {"drain": "/hosts", "rebalance": "/storage"}
"""The page of each kind of task whose subject is not a VM."""


def activity_page(scene: PageContext) -> Page:
    """Render the activity page, newest entries first."""
    now = scene.snapshot
    found = [
        task
        for task in find_tasks(now.inventory, now.disks)
        if (scene.selects(task.subject) if task.kind not in _OF_CLUSTER else scene.sees_cluster)
    ]
    events = [each for each in scene.events if each.kind != "vm" or scene.selects(each.name)]
    tasks: list[list[Child]] = [
        [
            el("a", task.id, href=_OF_CLUSTER[task.kind])
            if task.kind in _OF_CLUSTER
            else components.link("vms", task.subject, task.id),
            task.says,
            _cancel(scene, task),
        ]
        for task in found[:_TASKS]
    ]
    listed = {(task.kind, task.subject) for task in found}
    recorded = [
        task
        for task in scene.tasks()
        if task.state is TaskState.RUNNING
        and task.kind not in DERIVED_KINDS
        and (task.kind, task.subject) not in listed
        if not task.in_project or scene.selects(task.subject)
    ]
    tasks += [
        [components.link("tasks", each.id, f"{each.kind}/{each.subject}"), progress_of(each), ""] for each in recorded
    ]
    running = len(found) + len(recorded)
    drills: list[list[Child]] = [
        [
            components.moment(each.at_ns),
            each.machine,
            each.problem or f"✓ VMs back in {format_elapsed(each.took_ns)}",
        ]
        for each in now.drills[:_DRILLS]
    ]
    said = {0: "No tasks are running", 1: "1 task is running"}.get(running, f"{running} tasks are running")
    no_drill = ["None yet. On a machine that the cluster can lose, run ", el("code", "plasma lab drill host-death")]
    return Page(
        title="Activity",
        at="/activity",
        said=said,
        assets=viewers.ASSETS,
        top={
            "verdict": components.heading("Activity", said),
            "tasks": components.listing("Running", ["task", "progress", components.ACTIONS], tasks),
            "tools": components.panel("History", paging.search_box(scene, "Search by task, object, user or result")),
            "history": history_table(scene),
            "audit": _audit_panel(scene),
        },
        columns=(
            {"events": components.panel("Events", components.event_list(events[:_EVENTS], now.now_ns))},
            {
                "drills": components.listing("Drills", ["when", "machine", "result"], drills, no_drill)
                if scene.sees_cluster
                else join(None)
            },
        ),
    )


def _audit_panel(scene: PageContext) -> Markup:
    """Render the frame that ``audit_log.js`` fills in. Only a cluster with IAM has an audit log."""
    if scene.directory is None or not scene.may_in("audit.read", EVERYWHERE):
        return Markup()
    label = "Search the audit log by user, action or object"
    box = el("input", type="search", name="words", placeholder=label, aria_label=label)
    form = el("form", box, el("button", "Show entries"), class_="search")
    return components.panel("Audit log", el("div", form, el("div", class_="rows"), class_="audit-log"))


def _cancel(scene: PageContext, task: Task) -> Markup:
    action = _TO_CANCEL.get(task.kind, "vm.stop")
    allowed = scene.may_in(action, EVERYWHERE) if task.kind in _OF_CLUSTER else scene.may(action, task.subject)
    return actions(button(scene, "task cancel", id=task.id) if task.cancellable and allowed else None)
