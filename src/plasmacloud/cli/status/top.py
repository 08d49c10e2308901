"""`plasma top`: a live view of the status screen, tasks and VMs."""

import shutil
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import on_terminal
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.status.commands import draw

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.health.snapshot import Snapshot

_EVERY_S: Final = 0.5
_SILENT_S: Final = 3.0


@click.command(epilog=examples("plasma top"))
@cluster_command
def top(settings: Settings) -> None:
    """Watch hosts, tasks and VMs on one screen until Ctrl-C. If redirected, print once and exit.

    VMs that need attention come first, then the largest.
    """
    if settings.output != "table":
        raise click.UsageError("plasma top prints text only; for programs: plasma status --watch -o json")
    settings.run(_show)


async def _show(client: "Client") -> None:
    import asyncio

    from plasmacloud.operations.health.snapshot_watcher import follow, read_snapshot

    if not on_terminal():
        click.echo("\n".join(top_lines(await read_snapshot(client), shutil.get_terminal_size().columns)))
        return
    async with follow(client) as follower:
        while True:
            columns, rows = shutil.get_terminal_size()
            lines = top_lines(follower.current(), columns)
            if follower.age_s > _SILENT_S:
                lines.insert(0, f"? No update from the store for {follower.age_s:.0f} s: this view may be stale")
            if len(lines) >= rows:
                lines[rows - 2 :] = [f"… and {len(lines) - rows + 2} more lines"]
            draw(lines)
            await asyncio.sleep(_EVERY_S)


def top_lines(snapshot: "Snapshot", columns: int) -> list[str]:
    """Render all lines of the view, regardless of the terminal's height."""
    from plasmacloud.cli.status.screen import screen
    from plasmacloud.cli.vm.progress import safe
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.operations.health.verdict import is_down
    from plasmacloud.vmc.service.tasks import find_tasks
    from plasmacloud.vmc.service.vm_state import state_of

    now, inventory = build_overview(snapshot), snapshot.inventory
    ranked = []
    for vm in inventory.vms.values():
        protection, mib = now.protections.get(vm.name), vm.spec.memory_mib if vm.spec else 0
        protected = "-" if protection is None else "yes" if protection.protected else "no"
        row = [vm.name, state_of(vm, inventory), (vm.owner and vm.owner.host) or "-", f"{mib} MiB", protected]
        ranked.append((not is_down(vm, inventory), protected != "no", -mib, [*map(safe, row)]))
    rows = [["VM", "STATE", "HOST", "MEMORY", "PROTECTED"], *(row for *_, row in sorted(ranked))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    vms = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows] if ranked else []
    tasks = [safe(f"… {task.id}  {task.says}") for task in find_tasks(inventory, snapshot.disks)]
    return [*screen(now), *(line[: columns - 1] for part in (tasks, vms) if part for line in ("", *part))]
