"""`plasma backup resume`: end the silence of a restored cluster."""

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import confirm, yes_option
from plasmacloud.cli.common.lazy import examples


@click.command(epilog=examples("plasma backup resume"))
@yes_option
@cloud_command
def resume(settings: CloudSettings, *, yes: bool) -> None:
    """Let a restored cluster take the original's place: resume its backups, replication and notifications.

    Run `plasma iam review` first. Never resume a rehearsal. It would prune the original's backups and write to its
    replicas.
    """
    from plasmacloud.control import silence

    if not settings.call("GET", "/v1/backup-silence", dict[str, bool])["silent"]:
        click.echo("the cluster is not silent, so there is nothing to resume")
        return
    if not yes:
        confirm("This cluster will prune the original's backups and write to its replicas. Is the original gone?")
    settings.call("DELETE", "/v1/backup-silence", object, repeatable=True)
    click.echo(f"resumed {silence.PAUSED}")
