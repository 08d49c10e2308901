"""`plasma host balance`: live-migrate VMs until the hosts are about equally loaded."""

from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import Incomplete
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.vm.progress import Arrived, WaitTimeout, follow

if TYPE_CHECKING:
    from plasmacloud.vmc.model.inventory import Inventory

_STALL_S = 600.0
"""How long to wait without progress. The controller aborts a stalled copy earlier."""


@click.command(epilog=examples("plasma host balance --dry-run", "plasma host balance"))
@click.option("--dry-run", is_flag=True, help="Only show which VMs would move, and where.")
@cloud_command
def balance(settings: CloudSettings, dry_run: bool) -> None:
    """Live-migrate VMs until the placement rules hold and the load is about equal.

    The moves restore required hosts, failover capacity, anti-affinity groups, preferred hosts and an even load, in that
    order. VMs move one at a time. After Ctrl-C, VMs that have not moved yet stay where they are. The exit code is 9 if
    a VM could not move.
    """
    from plasmacloud.vmc.service.vms import VmError

    state = settings.run(lambda cloud: cloud.state("inventory"))
    if not state.complete:
        raise VmError("balancing needs a role for all projects, because it has to know the load of every host")
    before = state.inventory
    if dry_run:
        _print_plan(settings, before)
        return
    moved, stayed = _carry_out(settings)
    after = settings.run(lambda cloud: cloud.inventory())
    if settings.output != "table":
        emit({"moved": moved, "stayed": stayed, "hosts": _fullness(before, after)}, settings.output)
    else:
        _print_load(before, after, then="NOW")
    if stayed:
        raise Incomplete("\n  ".join(["not all VMs could move", *map(safe, stayed.values())]))


def _print_plan(settings: CloudSettings, inventory: "Inventory") -> None:
    from plasmacloud.vmc.service.balance import plan

    moves, after = plan(inventory)
    if settings.output != "table":
        plain = [{"name": move.vm, "from": move.source, "to": move.target, "why": move.why} for move in moves]
        emit({"moves": plain, "hosts": _fullness(inventory, after)}, settings.output)
        return
    if moves:
        table(
            ["VM", "FROM", "TO", "WHY"],
            [[*map(safe, (move.vm, move.source, move.target, move.why))] for move in moves],
        )
        click.echo()
    _print_load(inventory, after, then="THEN")


def _carry_out(settings: CloudSettings) -> tuple[dict[str, str], dict[str, str]]:
    """Migrate VMs, planning again after each move. Return the new host of each moved VM, and why the others stayed."""
    from plasmacloud.vmc.service.balance import next_move, vms_in_transition
    from plasmacloud.vmc.service.convergence import has_moved

    moved: dict[str, str] = {}
    stayed: dict[str, str] = {}
    move = None
    while True:
        inventory = settings.run(lambda cloud: cloud.inventory())
        if others := vms_in_transition(inventory):
            named = ", ".join(map(safe, others[:5]))
            raise Incomplete(f"other VMs are still starting or moving: {named}", hint="try again when they are running")
        move = next_move(inventory, without=stayed, previous=move)
        if move is None:
            return moved, stayed
        errors.say(f"migrating {safe(move.vm)} from {safe(move.source)} to {safe(move.target)}: {safe(move.why)}")
        if problem := try_migration(settings, move.vm, move.target, has_moved, throttle=move.throttle):
            stayed[move.vm] = problem
        else:
            moved[move.vm] = move.target


def try_migration(settings: CloudSettings, vm: str, target: str, arrived: Arrived, *, throttle: bool = True) -> str:
    """Migrate a VM and wait for it. Return why it has not moved, or an empty string."""
    from plasmacloud.vmc.service.vms import VmError

    try:
        settings.run(
            lambda it: follow(
                it, vm, lambda cloud: cloud.migrate(vm, target, throttle=throttle), _STALL_S, arrived, by_progress=True
            )
        )
    except (WaitTimeout, VmError) as error:  # it was stopped or deleted meanwhile, or cannot move
        return str(error)
    return ""


def _fullness(before: "Inventory", after: "Inventory") -> dict[str, dict[str, float]]:
    """Return the load of each host before and after, as a fraction of its capacity."""
    from plasmacloud.vmc.controller.capacity import host_capacities
    from plasmacloud.vmc.controller.placement import fullness

    was, now = ({room.host: round(fullness(room), 3) for room in host_capacities(each)} for each in (before, after))
    return {host: {"before": was.get(host, 0.0), "after": full} for host, full in now.items()}


def _print_load(before: "Inventory", after: "Inventory", *, then: str) -> None:
    rows = [
        [safe(host), f"{full['before']:.0%}", f"{full['after']:.0%}"] for host, full in _fullness(before, after).items()
    ]
    table(["HOST", "FULL", then], rows)
