"""`plasma top`: a live view of the status screen, tasks and VMs."""

import contextlib
import shutil
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import on_terminal, safe
from plasmacloud.cli.status.commands import draw

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.inventory import Inventory, Vm
    from plasmacloud.vmc.service.protection import Protection
    from plasmacloud.vmc.service.tasks import Task

_EVERY_S: Final = 0.5
_PROJECT_EVERY_S: Final = 2.0
_SILENT_S: Final = 3.0


@click.command(epilog=examples("plasma top"))
@cloud_command
def top(settings: CloudSettings) -> None:
    """Watch hosts, tasks and VMs on one screen until Ctrl-C. If redirected, print once and exit.

    VMs that need attention come first, then the largest.
    """
    if settings.output != "table":
        raise click.UsageError("plasma top prints text only; for programs: plasma status --watch -o json")
    settings.run(_show)


async def _show(cloud: "Cloud") -> None:
    import asyncio

    from plasmacloud.client import ClientError

    snapshot = await cloud.snapshot()
    if not on_terminal():
        columns = shutil.get_terminal_size().columns
        click.echo("\n".join(top_lines(snapshot, columns) if snapshot else await _project_lines(cloud, columns)))
        return
    async with cloud.follow_health() as follower:
        lines: list[str] = []
        while True:
            columns, rows = shutil.get_terminal_size()
            if snapshot is not None:
                lines = top_lines(follower.current(), columns)
            else:
                with contextlib.suppress(ClientError):  # The last lines stay, marked as stale.
                    lines = await _project_lines(cloud, columns)
            shown = list(lines)
            if follower.age_s > _SILENT_S:
                shown.insert(0, f"? No update from the store for {follower.age_s:.0f} s: this view may be stale")
            if len(shown) >= rows:
                shown[rows - 2 :] = [f"… and {len(shown) - rows + 2} more lines"]
            draw(shown)
            await asyncio.sleep(_EVERY_S if snapshot is not None else _PROJECT_EVERY_S)
            await follower.changed(0)  # This raises once the user has lost access.


def top_lines(snapshot: "Snapshot", columns: int) -> list[str]:
    """Render all lines of the view, regardless of the terminal's height."""
    from plasmacloud.cli.status.screen import screen
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.vmc.service.tasks import find_tasks

    now, inventory = build_overview(snapshot), snapshot.inventory
    tasks = find_tasks(inventory, snapshot.disks)
    return [*screen(now), *_details(inventory, lambda vm: now.protections.get(vm.name), tasks, columns)]


async def _project_lines(cloud: "Cloud", columns: int) -> list[str]:
    """Render the view for a user who sees only some projects."""
    from plasmacloud.cli.status.screen import report_lines

    report, protections, tasks = await cloud.status(), await cloud.protections(), await cloud.tasks()
    return [*report_lines(report), *_details(protections.inventory, protections.of, tasks, columns)]


def _details(
    inventory: "Inventory", protection_of: "Callable[[Vm], Protection | None]", tasks: "list[Task]", columns: int
) -> list[str]:
    from plasmacloud.operations.health.verdict import is_down
    from plasmacloud.vmc.service.vm_state import state_of

    ranked = []
    for vm in inventory.vms.values():
        protection, mib = protection_of(vm), vm.spec.memory_mib if vm.spec else 0
        protected = "-" if protection is None else "yes" if protection.protected else "no"
        row = [vm.name, state_of(vm, inventory), (vm.owner and vm.owner.host) or "-", f"{mib} MiB", protected]
        ranked.append((not is_down(vm, inventory), protected != "no", -mib, [*map(safe, row)]))
    rows = [["VM", "STATE", "HOST", "MEMORY", "PROTECTED"], *(row for *_, row in sorted(ranked))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    vms = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows] if ranked else []
    running = [safe(f"… {task.id}  {task.says}") for task in tasks]
    return [line[: columns - 1] for part in (running, vms) if part for line in ("", *part)]
