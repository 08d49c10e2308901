"""`plasma backup resume`: end the silence of a restored cluster."""

from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.command(epilog=examples("plasma backup resume"))
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@cluster_command
def resume(settings: Settings, *, yes: bool) -> None:
    """Let a restored cluster take the original's place: resume its backups, replication and notifications.

    Never resume a rehearsal. It would prune the original's backups and write to its replicas.
    """
    from plasmacloud.control import silence

    if not settings.run(silence.is_silent):
        click.echo("the cluster is not silent, so there is nothing to resume")
        return
    if not yes:
        question = "This cluster will prune the original's backups and write to its replicas. Is the original gone?"
        confirm(question)
    settings.run(silence.resume)
    click.echo(f"resumed {silence.PAUSED}")


async def remind_of_silence(client: "Client") -> None:
    """Tell the operator if the cluster is silent, and how to resume it."""
    from plasmacloud.control.silence import REMINDER, is_silent

    if await is_silent(client):
        errors.say(REMINDER)
