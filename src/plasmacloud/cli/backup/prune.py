"""`plasma backup prune`: apply the retention rules at a destination whose regular credentials cannot delete."""

from pathlib import Path

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.backup.options import CREDENTIALS, place_command, route_of
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.confirmation import confirm, confirm_loss, should_ask, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings


@click.command(epilog=examples("plasma backup prune s3://offsite/plasma --s3-credentials may-delete.ini"))
@click.argument("place")
@CREDENTIALS
@yes_option
@place_command
def prune(settings: Settings, place: str, s3_credentials: Path | None, yes: bool) -> int:
    """Delete this cluster's expired backups in PLACE, by the rules that PLACE remembers and those of the jobs.

    Every backup run does this too, unless its credentials cannot delete. Exit code 7 means that a source was not
    pruned.
    """
    from plasmacloud.backup.destinations import open_destination
    from plasmacloud.backup.pruning import prune_destination

    loss = f"this cluster's expired backups in {place}"
    if route := route_of(place, "prune"):
        confirm_loss(cloud := CloudSettings(settings), loss, yes=yes)
        result = cloud.follow(route, None)
    else:
        if should_ask(settings, yes=yes):
            confirm(f"This permanently deletes {loss}. Continue?")
        result = settings.run(lambda client: prune_destination(client, open_destination(place, s3_credentials)))
    for problem in result["problems"]:
        errors.say(problem, color="red")
    click.echo(f"deleted {result['deleted']} backups")
    return ExitCode.STORAGE if result["problems"] else ExitCode.OK
