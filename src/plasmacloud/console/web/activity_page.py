"""What is under way, and what has happened: tasks, events and drills."""

from shlex import quote

from plasmacloud.base.markup import Child, el
from plasmacloud.console.verdict import Level, clock
from plasmacloud.console.web import parts
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.scene import Scene
from plasmacloud.vmc.tasks import find_tasks

_EVENTS = 100
_DRILLS = 20


def activity_page(scene: Scene) -> Page:
    """The newest first."""
    now = scene.snapshot
    tasks: list[list[Child]] = [
        [
            parts.link("hosts" if task.kind == "drain" else "vms", task.subject, task.id),
            task.says,
            el("code", f"plasma task cancel {quote(task.id)}") if task.cancellable else "–",
        ]
        for task in find_tasks(now.inventory, now.disks)
    ]
    drills: list[list[Child]] = [
        [parts.moment(each.at_ns, now.now_ns), each.machine, each.problem or f"✓ VMs back in {clock(each.took_ns)}"]
        for each in now.drills[:_DRILLS]
    ]
    said = {0: "Nothing is under way", 1: "1 task is under way"}.get(len(tasks), f"{len(tasks)} tasks are under way")
    no_drill = ["None yet. On a machine that may die: ", el("code", "plasma lab drill host-death")]
    no_task = "Starts, migrations, drains and copies of disks stand here while they last."
    return Page(
        title="Activity",
        at="/activity",
        said=said,
        top={
            "verdict": parts.sentence(Level.PASS, said, None),
            "tasks": parts.listing("Tasks", ["task", "how far", "to give it up"], tasks, no_task),
        },
        columns=(
            {"events": parts.panel("Events", parts.happening_list(scene.happenings[:_EVENTS], now.now_ns))},
            {"drills": parts.listing("Drills", ["when", "machine", "result"], drills, no_drill)},
        ),
    )
