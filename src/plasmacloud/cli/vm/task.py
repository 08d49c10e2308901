"""`plasma task`: list, watch and cancel long-running operations on VMs and hosts."""

import time
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.vm.progress import WaitTimeout, safe

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(
    cls=LazyGroup, epilog=examples("plasma task list", "plasma task watch drain/h1", "plasma task cancel migrate/web1")
)
def task() -> None:
    """List, watch and cancel long-running tasks: starts, stops, migrations, drains, resyncs, rebalances."""


@task.command("list")
@cluster_command
def list_tasks(settings: Settings) -> None:
    """List running tasks and their progress."""
    import msgspec

    from plasmacloud.vmc.service.tasks import read_tasks

    found = settings.run(read_tasks)
    if settings.output != "table":
        emit(msgspec.to_builtins(found), settings.output)
    elif found:
        table(["TASK", "PROGRESS"], [[safe(each.id), safe(each.says)] for each in found])
    else:
        click.echo("no tasks are running")


@task.command()
@click.argument("name", metavar="TASK")
@click.option("--wait", "wait_s", type=Duration(), default="1h", show_default=True, metavar="TIME", help="Timeout.")
@cluster_command
def watch(settings: Settings, name: str, wait_s: float) -> None:
    """Follow TASK until it ends, whether it succeeds or fails. Ctrl-C does not cancel the task."""
    from plasmacloud.operations.health.snapshot_watcher import follow
    from plasmacloud.vmc.service.tasks import find_tasks

    async def work(client: "Client") -> None:
        said, deadline_s = "", time.monotonic() + wait_s
        async with follow(client) as follower:
            while True:
                now = follower.current()
                says = next((each.says for each in find_tasks(now.inventory, now.disks) if each.id == name), "")
                if not says:
                    break
                if says != said:
                    errors.say(safe(said := says))
                if not await follower.changed(deadline_s - time.monotonic()):
                    raise WaitTimeout(f"{safe(name)} is still running after {wait_s:g} s")
        if not said:
            raise _no_such_task(name)

    settings.run(work)
    _say(settings, name, "over")


@task.command()
@click.argument("name", metavar="TASK")
@cluster_command
def cancel(settings: Settings, name: str) -> None:
    """Cancel TASK: stop a starting VM, abort a migration, undrain a host, or stop a rebalance."""
    from plasmacloud.vmc.service import tasks

    async def work(client: "Client") -> None:
        found = next((each for each in await tasks.read_tasks(client) if each.id == name), None)
        if found is None:
            raise _no_such_task(name)
        await tasks.cancel(client, found)

    settings.run(work)
    _say(settings, name, "cancelled")


def _no_such_task(name: str) -> PlasmaError:
    return PlasmaError(f"no task {name!r} is running", hint="it may have finished; see `plasma task list`")


def _say(settings: Settings, name: str, state: str) -> None:
    if settings.output == "table":
        click.echo(f"{safe(name)} is {state}")
    else:
        emit({"id": name, "state": state}, settings.output)
