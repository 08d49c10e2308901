"""The tables of the task history, and the page of one task with its log."""

from typing import Final

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import format_elapsed
from plasmacloud.common.tasks.records import TaskRecord, TaskState
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.service.task_history import TaskFilter, is_task_of

_SHOWN: Final = 8
_LEVELS: Final = {
    TaskState.SUCCEEDED: Level.PASS,
    TaskState.WARNING: Level.WARN,
    TaskState.INTERRUPTED: Level.WARN,
    TaskState.FAILED: Level.FAIL,
}
_COLUMNS: Final = ("task", "object", "user", "started", "duration", "result", "message")


def history_table(scene: PageContext) -> Markup:
    """Render one page of the chosen project's tasks. A search finds a VM's tasks by any of its names."""
    names = _names_by_uuid(scene)
    return paging.paged_table(
        scene,
        "Task history",
        _COLUMNS,
        [task for task in scene.tasks() if not task.in_project or scene.selects(task.subject)],
        words=lambda task: (
            task.kind,
            task.subject,
            task.started_by,
            task.state,
            task.message,
            *names.get(task.uuid, ()),
        ),
        row=lambda task: _row(scene, task),
        nothing="No task has been recorded yet.",
    )


def _names_by_uuid(scene: PageContext) -> dict[str, set[str]]:
    names = {vm.spec.uuid: {vm.name} for vm in scene.snapshot.inventory.vms.values() if vm.spec}
    for task in scene.tasks():
        if task.uuid:
            names.setdefault(task.uuid, set()).add(task.subject)
    return names


def tasks_panel(scene: PageContext, subject_type: str, name: str, limit: int = _SHOWN) -> Markup:
    """Render the latest tasks of a VM or host."""
    vm, wanted = scene.snapshot.inventory.vms.get(name), TaskFilter(subject=name)
    spec = vm.spec if vm else None
    tasks = [task for task in scene.tasks() if task.subject_type == subject_type and wanted.matches(task, spec)]
    return components.listing("Tasks", _COLUMNS, [_row(scene, task) for task in tasks[:limit]])


def _row(scene: PageContext, task: TaskRecord) -> list[Child]:
    level, now_ns = _LEVELS.get(task.state), scene.snapshot.now_ns
    duration: Child = format_elapsed(max(0, task.ended_ns - task.started_ns)) if task.ended_ns else "–"
    return [
        components.link("tasks", task.id, task.kind),
        _subject(scene, task),
        task.started_by,
        components.moment(task.started_ns),
        components.running_clock(task.started_ns, now_ns) if task.state is TaskState.RUNNING else duration,
        el("b", f"{level.sign} {task.state}", class_=level.value)
        if level
        else components.state("stopped" if task.ended_ns else "starting", task.state),
        progress_of(task),
    ]


def progress_of(task: TaskRecord) -> Child:
    """Render a task's message, after a bar if it has a total."""
    if task.state is TaskState.RUNNING and task.total_bytes:
        return components.gauge(min(1.0, task.done_bytes / task.total_bytes), task.message)
    return task.message


def _subject(scene: PageContext, task: TaskRecord) -> Child:
    inventory = scene.snapshot.inventory
    vm = inventory.vms.get(task.subject) if task.subject_type == "vm" else None
    if vm is not None and (vm.spec is None or is_task_of(task, vm.spec)):
        return components.link("vms", task.subject)
    renamed = (
        it.name for it in inventory.vms.values() if it.spec and it.spec.uuid == task.uuid and not it.spec.staging
    )
    if task.uuid and (name := next(renamed, "")):
        return [task.subject, " (now ", components.link("vms", name), ")"]
    if task.subject_type == "host" and task.subject in inventory.hosts:
        return components.host_link(scene, task.subject)
    return task.subject


def task_page(scene: PageContext, task_id: str) -> Page | None:
    """Render a task's page, or return None if the user sees no such task."""
    task = next((task for task in scene.tasks() if task.id == task_id), None)
    if task is None:
        return None
    title = f"{task.kind} {task.subject}"
    lines = [
        el("li", components.moment(line.at_ns, line.at_ns), el("span", line.text)) for line in scene.log_of(task_id)
    ]
    return Page(
        title=title,
        at="/activity",
        said=f"{title}: {task.state}",
        top={
            "verdict": components.heading(title, el("code", f"plasma task show {task.id}")),
            "history": components.table(_COLUMNS, [_row(scene, task)], label="Task"),
            "log": components.panel("Log", el("ol", lines, class_="log") if lines else None),
        },
    )
