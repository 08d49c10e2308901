"""`plasma top`: a live view of the status screen, tasks and VMs."""

import contextlib
import shutil
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import on_terminal, safe
from plasmacloud.cli.status.commands import draw

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.inventory import Inventory, Vm
    from plasmacloud.vmc.service.protection import Protection
    from plasmacloud.vmc.service.slowness.rates import VmUsage
    from plasmacloud.vmc.service.tasks import Task

    _Usage = Mapping[str, VmUsage]

_USAGE_EVERY_S: Final = 10.0
_EVERY_S: Final = 0.5
_PROJECT_EVERY_S: Final = 2.0
_SILENT_S: Final = 3.0


@click.command(epilog=examples("plasma top"))
@cloud_command
def top(settings: CloudSettings) -> None:
    """Watch hosts, tasks and VMs on one screen until Ctrl-C. If redirected, print once and exit.

    VMs that are down come first, then those that have waited most in the last 30 s. WAIT is the share of that time
    and the resource, and ? means not measured. `plasma vm why-slow` names the cause.
    """
    if settings.output != "table":
        raise click.UsageError("plasma top prints text only; for programs: plasma status --watch -o json")
    settings.run(_show)


async def _show(cloud: "Cloud") -> None:
    import asyncio

    from plasmacloud.base.tasks import in_background
    from plasmacloud.client import ClientError

    usage: _Usage = {}

    async def follow_usage() -> None:
        nonlocal usage
        while True:
            usage = await _read_usage(cloud)
            await asyncio.sleep(_USAGE_EVERY_S)

    snapshot = await cloud.snapshot()
    if not on_terminal():
        columns, usage = shutil.get_terminal_size().columns, await _read_usage(cloud)
        lines = top_lines(snapshot, columns, usage) if snapshot else await _project_lines(cloud, columns, usage)
        click.echo("\n".join(lines))
        return
    async with cloud.follow_health() as follower, in_background(follow_usage()):
        lines = []
        while True:
            columns, rows = shutil.get_terminal_size()
            if snapshot is not None:
                lines = top_lines(follower.current(), columns, usage)
            else:
                with contextlib.suppress(ClientError):  # The last lines stay, marked as stale.
                    lines = await _project_lines(cloud, columns, usage)
            shown = list(lines)
            if follower.age_s > _SILENT_S:
                shown.insert(0, f"? No update from the store for {follower.age_s:.0f} s: this view may be stale")
            if len(shown) >= rows:
                shown[rows - 2 :] = [f"… and {len(shown) - rows + 2} more lines"]
            draw(shown)
            await asyncio.sleep(_EVERY_S if snapshot is not None else _PROJECT_EVERY_S)
            await follower.changed(0)  # This raises once the user has lost access.


async def _read_usage(cloud: "Cloud") -> "_Usage":
    """Return the usage by VM, or nothing if the store is down or the API server runs an older release."""
    with contextlib.suppress(PlasmaError):
        return await cloud.usage()
    return {}


def top_lines(snapshot: "Snapshot", columns: int, usage: "_Usage") -> list[str]:
    """Render all lines of the view, regardless of the terminal's height."""
    from plasmacloud.cli.status.screen import screen
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.vmc.service.tasks import find_tasks

    now, inventory = build_overview(snapshot), snapshot.inventory
    tasks = find_tasks(inventory, snapshot.disks)
    return [*screen(now), *_details(inventory, lambda vm: now.protections.get(vm.name), tasks, columns, usage)]


async def _project_lines(cloud: "Cloud", columns: int, usage: "_Usage") -> list[str]:
    """Render the view for a user who sees only some projects."""
    from plasmacloud.cli.status.screen import report_lines

    report, protections, tasks = await cloud.status(), await cloud.protections(), await cloud.tasks()
    return [*report_lines(report), *_details(protections.inventory, protections.of, tasks, columns, usage)]


def _details(
    inventory: "Inventory",
    protection_of: "Callable[[Vm], Protection | None]",
    tasks: "list[Task]",
    columns: int,
    usage: "_Usage",
) -> list[str]:
    from plasmacloud.operations.health.verdict import is_down
    from plasmacloud.vmc.service.vm_state import state_of

    ranked = []
    for vm in inventory.vms.values():
        protection, mib = protection_of(vm), vm.spec.memory_mib if vm.spec else 0
        protected = "-" if protection is None else "yes" if protection.protected else "no"
        row = [vm.name, state_of(vm, inventory), (vm.owner and vm.owner.host) or "-", f"{mib} MiB", protected]
        percent, cells = _usage_cells(usage.get(vm.name)) if row[1] in ("running", "migrating") else (0, ["-"] * 3)
        ranked.append((not is_down(vm, inventory), -percent, protected != "no", -mib, [*map(safe, row), *cells]))
    rows = [["VM", "STATE", "HOST", "MEMORY", "PROTECTED", "WAIT", "CPU", "IOPS"], *(it[-1] for it in sorted(ranked))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    vms = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows] if ranked else []
    running = [safe(f"… {task.id}  {task.says}") for task in tasks]
    return [line[: columns - 1] for part in (running, vms) if part for line in ("", *part)]


def _usage_cells(usage: "VmUsage | None") -> tuple[int, list[str]]:
    """Return the percentage of a guest's longest wait, and its cells for that wait, its CPU and its disk."""
    if usage is None:
        return 0, ["?"] * 3
    share, resource = usage.longest_wait or (0.0, "")
    percent = round(100 * share)
    wait = f"{percent}% {resource.replace('_', ' ')}" if percent else "0%" if usage.is_complete else "?"
    cpu = "?" if usage.cpu_cores is None else f"{usage.cpu_cores:.2f}"
    return percent, [wait, cpu, "?" if usage.disk_requests_per_s is None else f"{usage.disk_requests_per_s:.0f}"]
