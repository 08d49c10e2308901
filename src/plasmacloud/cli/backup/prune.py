"""`plasma backup prune`: apply the retention rules at a destination whose regular credentials cannot delete."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.backup.options import CREDENTIALS
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm, should_ask, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.command(epilog=examples("plasma backup prune s3://offsite/plasma --s3-credentials may-delete.ini"))
@click.argument("place")
@CREDENTIALS
@yes_option
@cluster_command
def prune(settings: Settings, place: str, s3_credentials: Path | None, yes: bool) -> int:
    """Delete this cluster's expired backups in PLACE, by the rules that PLACE remembers and those of the jobs.

    Every backup run does this too, unless its credentials cannot delete. Exit code 7 means that a source was not
    pruned.
    """
    import socket

    from plasmacloud.common.tasks.recorder import recording
    from plasmacloud.operations.backup.destinations import open_destination, stored_sources
    from plasmacloud.operations.backup.jobs.store import list_jobs
    from plasmacloud.operations.backup.ownership import claim_home
    from plasmacloud.operations.backup.pruning import prune_source, read_retention
    from plasmacloud.operations.backup.records import BY_COMMAND, BY_SCHEDULE

    async def work(client: "Client") -> int:
        top = open_destination(place, s3_credentials)
        home, _ = await claim_home(client, top, socket.gethostname().partition(".")[0])
        rules = dict.fromkeys((BY_SCHEDULE, BY_COMMAND), await read_retention(home))
        rules |= {job.series: job.settings.retention for job in await list_jobs(client)}
        deleted, code = 0, ExitCode.OK
        async with recording(client, "prune", "all", "backup") as task:
            for source in await stored_sources(home):
                try:
                    deleted += await prune_source(client, home.below(source), rules)
                except PlasmaError as error:
                    errors.say(f"{source or 'store'}: {error}", color="red")
                    task.fail(f"{source or 'store'}: {error}")
                    code = ExitCode.STORAGE
            task.result = f"deleted {deleted} backups"
        click.echo(f"deleted {deleted} backups")
        return code

    if should_ask(settings, yes=yes):
        confirm(f"This permanently deletes this cluster's expired backups in {place}. Continue?")
    return settings.run(work)
