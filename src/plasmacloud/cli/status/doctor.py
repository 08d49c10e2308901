"""`plasma doctor`: find upcoming problems and print the commands that fix them."""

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
    """Find problems that will cause trouble if left alone, and suggest a fix for each.

    Checks for ports that need no credentials, old or unverified backups, disks that are filling up, clock skew,
    certificates that are not being renewed, unfinished upgrades and crash-looping roles. It also includes the current
    advice of `plasma status`. The exit code is 0 only if nothing is found.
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
    from plasmacloud.operations.health.doctor_checks import run_checks
    from plasmacloud.operations.health.doctor_inputs import gather_inputs
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.operations.health.snapshot_watcher import follow

    async with follow(client) as follower:
        today = build_overview(follower.current()).advice
    return [*today, *run_checks(await gather_inputs(client, settings.tls))]
