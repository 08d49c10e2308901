"""`plasma backup prune`: apply the retention rules. `plasma backup hold`: exempt a backup from them."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.backup.options import CREDENTIALS, FORCE_RELEASE, HOLD, OF, open_place, place_command, route_of
from plasmacloud.cli.backup.restore_output import describe_holds
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.confirmation import confirm, confirm_loss, should_ask, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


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
        if should_ask(yes=yes):
            confirm(f"This permanently deletes {loss}. Continue?")
        result = settings.run(lambda client: prune_destination(client, open_destination(place, s3_credentials)))
    for problem in result["problems"]:
        errors.say(problem, color="red")
    click.echo(f"deleted {result['deleted']} backups")
    return ExitCode.STORAGE if result["problems"] else ExitCode.OK


@click.command(epilog=examples("plasma backup hold /mnt/nas/plasma bucket-20261223T060000Z --of buckets/photos"))
@click.argument("place")
@click.argument("name", metavar="BACKUP")
@OF
@HOLD
@option("--release", is_flag=True, help="End the operator's hold instead.")
@FORCE_RELEASE
@CREDENTIALS
@cluster_command
def hold(settings: Settings, place: str, name: str, of: str, *, release: bool, **given: Any) -> None:
    """Keep this cluster from pruning BACKUP, and show all holds on it."""
    from plasmacloud.backup import holds
    from plasmacloud.backup.restore import choose

    folder = open_place(settings, place, given["s3_credentials"]).below(of.strip("/"))

    async def work(client: "Client") -> list[holds.Hold]:
        backup = await choose(folder, name)
        if release:
            await holds.release_backup(client, backup, force=given["force"])
        else:
            await holds.hold_backup(client, folder, backup, given["reason"], given["for_s"] or 0)
        return (await holds.read_holds(client)).get(holds.hold_id(backup), [])

    left = settings.run(work)
    print_result(left, settings.output, f"{name} is held: {describe_holds(left)}" if left else f"{name} is not held")
