"""`plasma host balance`: move running VMs until the hosts are about equally full."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.vm.commands import NotYet, follow, safe

if TYPE_CHECKING:
    from plasmacloud.vmc.model.inventory import Inventory
    from plasmacloud.vmc.service.balance import BalanceMove

_EACH_S = 3600.0
"""The controller gives up a copy that does not come to an end long before."""


class NotBalanced(PlasmaError):
    """Hosts could be more equally full than they are."""

    exit_code = ExitCode.INCOMPLETE


@click.command(epilog=examples("plasma host balance --dry-run", "plasma host balance"))
@click.option("--dry-run", is_flag=True, help="Only say which VMs would move, and where.")
@cluster_command
def balance(settings: Settings, dry_run: bool) -> None:
    """Move running VMs from full hosts to emptier ones, until all are about equally full.

    One after the other, while they run. No VM moves if another one would have no room elsewhere then, should its host
    die. After Ctrl-C those that have not moved yet stay where they are. The exit code is 9 if one could not move.
    """
    from plasmacloud.vmc.service.vms import read_inventory

    before = settings.run(read_inventory)
    if dry_run:
        _say_plan(settings, before)
        return
    moved, stayed = _carry_out(settings)
    after = settings.run(read_inventory)
    if settings.output != "table":
        emit({"moved": moved, "stayed": stayed, "hosts": _fullness(before, after)}, settings.output)
    else:
        _say_hosts(before, after, then="NOW")
    if stayed:
        raise NotBalanced("\n  ".join(["not all VMs could move", *map(safe, stayed.values())]))


def _say_plan(settings: Settings, inventory: "Inventory") -> None:
    from plasmacloud.vmc.service.balance import plan

    moves, after = plan(inventory)
    if settings.output != "table":
        plain = [{"name": move.vm, "from": move.source, "to": move.target, "why": _why(move)} for move in moves]
        emit({"moves": plain, "hosts": _fullness(inventory, after)}, settings.output)
        return
    if moves:
        table(
            ["VM", "FROM", "TO", "WHY"],
            [[*map(safe, (move.vm, move.source, move.target, _why(move)))] for move in moves],
        )
        click.echo()
    _say_hosts(inventory, after, then="THEN")


def _carry_out(settings: Settings) -> tuple[dict[str, str], dict[str, str]]:
    """Plans anew after each move. Returns the VMs that have moved, and where to, and those that stay, and why."""
    from plasmacloud.vmc.service import vms
    from plasmacloud.vmc.service.balance import next_move, on_the_way

    moved: dict[str, str] = {}
    stayed: dict[str, str] = {}
    while True:
        inventory = settings.run(vms.read_inventory)
        if others := on_the_way(inventory):
            named = ", ".join(map(safe, others[:5]))
            raise NotBalanced(f"others come first that are on their way: {named}", hint="try again when they run")
        move = next_move(inventory, without=stayed)
        if move is None:
            return moved, stayed
        errors.say(f"{safe(move.vm)} goes from {safe(move.source)} to {safe(move.target)}: {_why(move)}")
        try:
            _move(settings, move.vm, move.target)
            moved[move.vm] = move.target
        except (NotYet, vms.VmError) as error:  # it was stopped or deleted meanwhile, or cannot move
            stayed[move.vm] = str(error)


def _move(settings: Settings, vm: str, target: str) -> None:
    from plasmacloud.vmc.service import vms
    from plasmacloud.vmc.service.convergence import has_moved

    settings.run(lambda client: follow(client, vm, lambda client: vms.migrate(client, vm, target), _EACH_S, has_moved))


def _why(move: "BalanceMove") -> str:
    return f"{safe(move.source)} is {move.source_full:.0%} full, {safe(move.target)} {move.target_full:.0%}"


def _fullness(before: "Inventory", after: "Inventory") -> dict[str, dict[str, float]]:
    """By host, as shares of what it has."""
    from plasmacloud.vmc.controller.capacity import rooms
    from plasmacloud.vmc.controller.placement import fullness

    was, now = ({room.host: round(fullness(room), 3) for room in rooms(each)} for each in (before, after))
    return {host: {"before": was.get(host, 0.0), "after": full} for host, full in now.items()}


def _say_hosts(before: "Inventory", after: "Inventory", *, then: str) -> None:
    rows = [
        [safe(host), f"{full['before']:.0%}", f"{full['after']:.0%}"] for host, full in _fullness(before, after).items()
    ]
    table(["HOST", "FULL", then], rows)
