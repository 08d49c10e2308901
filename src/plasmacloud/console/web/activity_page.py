"""The activity page: running tasks, events and drills."""

from shlex import quote

from plasmacloud.base.markup import Child, el
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level, format_elapsed
from plasmacloud.vmc.service.tasks import find_tasks

_EVENTS = 100
_DRILLS = 20


def activity_page(scene: PageContext) -> Page:
    """Render the activity page, newest entries first."""
    now = scene.snapshot
    tasks: list[list[Child]] = [
        [
            components.link("hosts" if task.kind == "drain" else "vms", task.subject, task.id),
            task.says,
            el("code", f"plasma task cancel {quote(task.id)}") if task.cancellable else "–",
        ]
        for task in find_tasks(now.inventory, now.disks)
    ]
    drills: list[list[Child]] = [
        [
            components.moment(each.at_ns, now.now_ns),
            each.machine,
            each.problem or f"✓ VMs back in {format_elapsed(each.took_ns)}",
        ]
        for each in now.drills[:_DRILLS]
    ]
    said = {0: "No tasks are running", 1: "1 task is running"}.get(len(tasks), f"{len(tasks)} tasks are running")
    no_drill = ["None yet. On a machine that the cluster can lose, run ", el("code", "plasma lab drill host-death")]
    no_task = "Starts, migrations, drains and replica syncs appear here while they run."
    return Page(
        title="Activity",
        at="/activity",
        said=said,
        top={
            "verdict": components.banner(Level.PASS, said, None),
            "tasks": components.listing("Tasks", ["task", "progress", "to cancel"], tasks, no_task),
        },
        columns=(
            {"events": components.panel("Events", components.event_list(scene.events[:_EVENTS], now.now_ns))},
            {"drills": components.listing("Drills", ["when", "machine", "result"], drills, no_drill)},
        ),
    )
