"""`plasma doctor`: what would hurt tomorrow, with the command that cures it."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.health.advice import Advice


@click.command(epilog=examples("plasma doctor", "plasma doctor -o json"))
@cluster_command
def doctor(settings: Settings) -> int:
    """Find what will hurt tomorrow if nobody does anything, and say what cures it.

    Backups that are old or were never restored for a trial, disks that fill up, clocks that differ, certificates that
    are not renewed, an upgrade that was never finished, roles that crash again and again; and all that `plasma status`
    advises today. The exit code is 0 only if there is nothing.
    """
    import msgspec

    from plasmacloud.cli.status.screen import advice_lines

    found = settings.run(lambda client: _examine(settings, client))
    if settings.output != "table":
        emit([msgspec.to_builtins(each) for each in found], settings.output)
    elif found:
        click.echo("\n".join(advice_lines(found)))
    else:
        click.echo("✓ Nothing to do")
    return ExitCode.FAILED if found else ExitCode.OK


async def _examine(settings: Settings, client: "Client") -> "list[Advice]":
    from plasmacloud.operations.health.doctor_checks import find_troubles
    from plasmacloud.operations.health.doctor_inputs import examine
    from plasmacloud.operations.health.overview import look
    from plasmacloud.operations.health.snapshot_watcher import follow

    async with follow(client) as follower:
        today = look(follower.look()).advice
    return [*today, *find_troubles(await examine(client, settings.tls))]
