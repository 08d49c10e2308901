"""`plasma task`: list, watch and cancel long-running operations, and read their history."""

import time
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import Columns, emit, format_time, print_listing, print_result, safe, table
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.vm.progress import WaitTimeout
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.common.tasks.records import TaskRecord

_OF_CLUSTER = ("drain", "rebalance")
"""The kinds of cancellable task whose subject is a host or a pool, and so is in no project."""
_STATES = ("running", "succeeded", "warning", "failed", "cancelled", "interrupted")


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma task list", "plasma task history web1", "plasma task watch drain/h1", "plasma task cancel migrate/web1"
    ),
)
def task() -> None:
    """List, watch and cancel long operations, such as migrations, drains and backups, and read their history."""


@task.command("list")
@project_command()
def list_tasks(settings: CloudSettings) -> None:
    """List running tasks and their progress."""
    found = [
        it
        for it in settings.run(lambda cloud: cloud.tasks())
        if it.kind in _OF_CLUSTER or not it.in_project or settings.selects(it.subject)
    ]
    columns: Columns[Any] = {"TASK": lambda it: safe(it.id), "PROGRESS": lambda it: safe(it.says)}
    print_listing(found, settings.output, columns, empty="no tasks are running")


@task.command(epilog=examples("plasma task history web1", "plasma task history --kind backup --state failed"))
@click.argument("subject", metavar="[OBJECT]", default="")
@option("--kind", default="", metavar="KIND", help="Only tasks of this kind, such as migrate or backup.")
@option("--started-by", default="", metavar="USER", help="Only the tasks of this user.")
@option("--state", type=click.Choice(_STATES), help="Only tasks in this state.")
@option("--limit", type=click.IntRange(1, 2000), default=50, help="The most tasks to list.")
@project_command()
def history(settings: CloudSettings, subject: str, kind: str, started_by: str, state: str | None, limit: int) -> None:
    """List running and finished tasks, newest first. OBJECT is a VM, image, host, pool, bucket or backup job."""
    from plasmacloud.common.tasks.records import TaskRecord

    project = "" if "@" in subject else settings.project
    subject = subject.removesuffix("@default")
    filters = {"project": project, "subject": subject, "kind": kind, "user": started_by, "state": state}
    query = {name: value for name, value in filters.items() if value}
    tasks = settings.call("GET", "/v1/tasks/history", list[TaskRecord], query={**query, "limit": limit})
    if settings.output != "table":
        emit(tasks, settings.output)
    elif tasks:
        rows = [_fields(each) for each in tasks]
        table([label.upper() for label in rows[0]], [list(row.values()) for row in rows])
    else:
        click.echo("no tasks match" if query else "no tasks have been recorded")


@task.command(epilog=examples("plasma task show 2594e6d43dd6"))
@click.argument("task_id", metavar="ID")
@project_command()
def show(settings: CloudSettings, task_id: str) -> None:
    """Show a task with its log. `plasma task history` lists the IDs."""
    from plasmacloud.common.tasks.records import TaskDetails

    if not task_id.isalnum():
        raise click.BadParameter("take it from the first column of `plasma task history`", param_hint="ID")
    details = settings.call("GET", at("tasks", "history", task_id), TaskDetails)
    if settings.output != "table":
        emit(details, settings.output)
        return
    for label, value in _fields(details.task).items():
        click.echo(f"{label + ':':<15}{value}")
    click.echo()
    for line in details.log:
        click.echo(f"{format_time(line.at_ns / 1e9)}  {safe(line.text)}")


def _fields(record: "TaskRecord") -> dict[str, str]:
    fields = {
        "id": record.id,
        "started": format_time(record.started_ns / 1e9),
        "task": record.kind,
        "object": record.subject,
        "user": record.started_by,
        "duration": format_duration(max(0, record.ended_ns - record.started_ns) / 1e9) if record.ended_ns else "-",
        "result": record.state.value,
        "message": record.message,
    }
    return {label: safe(value) for label, value in fields.items()}


@task.command()
@click.argument("name", metavar="TASK")
@duration_option("--within", "wait_s", default="1h", help="Timeout.")
@project_command()
def watch(settings: CloudSettings, name: str, wait_s: float) -> None:
    """Follow TASK until it ends, whether it succeeds or fails. Ctrl-C does not cancel the task."""
    import asyncio

    from plasmacloud.vmc.model.inventory import InventoryReader
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.tasks import DERIVED_KINDS, find_tasks

    typed, name = name, _full_id(settings, name)

    async def work(cloud: "Cloud") -> None:
        said, deadline_s = "", time.monotonic() + wait_s
        reader = InventoryReader()
        async with cloud.mirror("inventory", "replicas") as mirror:
            while True:
                revision, found = mirror.revision, find_tasks(reader.read(mirror.view), replica_status_in(mirror.view))
                says = next((each.says for each in found if each.id == name), "")
                if not says:
                    break
                if says != said:
                    errors.say(safe(said := says))
                if not await mirror.changed(revision, deadline_s - time.monotonic()):
                    raise WaitTimeout(f"{safe(name)} is still running after {wait_s:g} s")
        if not said:
            raise _no_such_task(name)

    async def poll(cloud: "Cloud") -> None:
        shown, deadline_s = "", time.monotonic() + wait_s
        while progress := next(
            (each.says for each in await cloud.tasks() if each.id == (name if each.in_project else typed)), ""
        ):
            if progress != shown:
                errors.say(safe(shown := progress))
            if time.monotonic() > deadline_s:
                raise WaitTimeout(f"{safe(name)} is still running after {wait_s:g} s")
            await asyncio.sleep(2.0)
        if not shown:
            raise _no_such_task(name)

    settings.run(work if name.partition("/")[0] in DERIVED_KINDS else poll)
    _say(settings, name, "over")


@task.command()
@click.argument("name", metavar="TASK")
@project_command()
def cancel(settings: CloudSettings, name: str) -> None:
    """Cancel TASK: stop a starting VM, abort a migration, undrain a host, or stop a rebalance."""
    name = _full_id(settings, name)

    async def work(cloud: "Cloud") -> None:
        found = next((each for each in await cloud.tasks() if each.id == name), None)
        if found is None:
            raise _no_such_task(name)
        await cloud.cancel_task(found)

    settings.run(work)
    _say(settings, name, "cancelled")


def _full_id(settings: CloudSettings, task_id: str) -> str:
    kind, _, subject = task_id.partition("/")
    return task_id if kind in _OF_CLUSTER or not subject else f"{kind}/{settings.qualify(subject)}"


def _no_such_task(name: str) -> PlasmaError:
    return PlasmaError(f"no task {name!r} is running", hint="it may have finished; see `plasma task history`")


def _say(settings: CloudSettings, name: str, state: str) -> None:
    print_result({"id": name, "state": state}, settings.output, f"{safe(name)} is {state}")
