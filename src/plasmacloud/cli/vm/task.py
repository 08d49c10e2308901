"""`plasma task`: list, watch and cancel long-running operations on VMs and hosts."""

import time
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration
from plasmacloud.cli.vm.progress import WaitTimeout, safe

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud

_OF_CLUSTER = ("drain", "rebalance", "backup")
"""The kinds of task whose subject is a host, a pool or a backup job, and so is in no project."""


@click.group(
    cls=LazyGroup, epilog=examples("plasma task list", "plasma task watch drain/h1", "plasma task cancel migrate/web1")
)
def task() -> None:
    """List, watch and cancel long-running tasks: starts, stops, migrations, drains, resyncs, rebalances, backups."""


@task.command("list")
@project_command()
def list_tasks(settings: CloudSettings) -> None:
    """List running tasks and their progress."""
    import msgspec

    found = [
        it for it in settings.run(lambda cloud: cloud.tasks()) if it.kind in _OF_CLUSTER or settings.selects(it.subject)
    ]
    if settings.output != "table":
        emit(msgspec.to_builtins(found), settings.output)
    elif found:
        table(["TASK", "PROGRESS"], [[safe(each.id), safe(each.says)] for each in found])
    else:
        click.echo("no tasks are running")


@task.command()
@click.argument("name", metavar="TASK")
@click.option("--wait", "wait_s", type=Duration(), default="1h", show_default=True, metavar="TIME", help="Timeout.")
@project_command()
def watch(settings: CloudSettings, name: str, wait_s: float) -> None:
    """Follow TASK until it ends, whether it succeeds or fails. Ctrl-C does not cancel the task."""
    import asyncio

    from plasmacloud.vmc.model.inventory import InventoryReader
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.tasks import find_tasks

    name = _full_id(settings, name)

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
        while progress := next((each.says for each in await cloud.tasks() if each.id == name), ""):
            if progress != shown:
                errors.say(safe(shown := progress))
            if time.monotonic() > deadline_s:
                raise WaitTimeout(f"{safe(name)} is still running after {wait_s:g} s")
            await asyncio.sleep(2.0)
        if not shown:
            raise _no_such_task(name)

    settings.run(poll if name.startswith("backup/") else work)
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
    return PlasmaError(f"no task {name!r} is running", hint="it may have finished; see `plasma task list`")


def _say(settings: CloudSettings, name: str, state: str) -> None:
    if settings.output == "table":
        click.echo(f"{safe(name)} is {state}")
    else:
        emit({"id": name, "state": state}, settings.output)
