"""What the commands that restore a VM or hold a backup print."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.output import emit, format_time, safe

if TYPE_CHECKING:
    from plasmacloud.backup.holds import Hold
    from plasmacloud.backup.services.restore_plan import RestorePlan


def show_plan(plan: "RestorePlan", output: str, *, dry_run: bool) -> None:
    """Print a plan. It goes to stdout only if it is the command's result."""
    if dry_run and output != "table":
        emit(plan, output)
        return
    for line in plan.summary:
        click.echo(safe(line), err=not dry_run)


def describe_holds(holds: "Sequence[Hold]") -> str:
    def describe(hold: "Hold") -> str:
        until = f" until {format_time(hold.until_ns / 1e9)}" if hold.until_ns else ""
        return f"{hold.holder}{until}{hold.reason and f' ({hold.reason})'}"

    return safe("; ".join(map(describe, holds)))


def confirm_overwrite(plan: "RestorePlan", *, no_undo: bool) -> None:
    undo = "" if no_undo else " You can undo that for a day."
    confirm(safe(f"Everything written to the replaced disks since {plan.backup} will be lost.{undo} Continue?"))


def show_result(plan: "RestorePlan", *, started: bool, live: bool = False) -> None:
    target, backup = safe(plan.target), safe(plan.backup)
    if live:
        click.echo(f"restoring {target} live from {backup}; follow it with: plasma vm show {target}")
        return
    if plan.mode == "new-disk":
        click.echo(f"added the disk {safe(plan.creates[0])} to {target} from {backup}")
        errors.say(f"it is ready when `plasma vm disk list {target}` shows it as attached")
        return
    if plan.mode == "in-place":
        click.echo(f"restored the disks of {target} from {backup}")
    else:
        click.echo(
            f"restored {target} from {backup}" + ("" if started else f"; start it with: plasma vm start {target}")
        )
