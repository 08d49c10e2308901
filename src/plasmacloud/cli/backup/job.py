"""`plasma backup job`: list, change and run the backup jobs that are stored in the cluster."""

import time
from typing import Any

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.vm.progress import safe


@click.group(cls=LazyGroup, epilog=examples("plasma backup job put nightly --at 02:30", "plasma backup job list"))
def job() -> None:
    """Manage daily backups of selected VMs. These commands need a login or a cluster machine."""


@job.command("list", epilog=examples("plasma backup job list -o yaml"))
@cloud_command
def list_jobs(settings: CloudSettings) -> None:
    """List the jobs with the results of their last runs."""
    import msgspec

    from plasmacloud.operations.backup.jobs.model import BackupJob

    jobs = _call(settings, "GET")
    if settings.output != "table":
        emit(jobs, settings.output)
        return
    rows = [
        [
            each.name,
            f"{each.settings.at} UTC",
            safe(", ".join(each.settings.projects)) or "all",
            safe(", ".join(each.settings.tags)) or "any",
            safe(each.settings.destination) or "default",
            safe(each.describe(time.time_ns())),
        ]
        for each in msgspec.convert(jobs, list[BackupJob])
    ]
    table(["JOB", "DAILY AT", "PROJECTS", "TAGS", "DESTINATION", "STATE"], rows)


@job.command(epilog=examples("plasma backup job put shop --at 02:30 --in-project shop --exclude-disk scratch"))
@click.argument("name", metavar="JOB")
@click.option("--at", required=True, metavar="HH:MM", help="The time of day, in UTC.")
@click.option("--in-project", "projects", multiple=True, metavar="NAME", help="Select only VMs of these projects.")
@click.option("--tag", "tags", multiple=True, help="Select only VMs that have any of these tags.")
@click.option("--exclude-disk", "exclude_disks", multiple=True, metavar="[VM/]DISK", help="Leave out this disk's data.")
@click.option(
    "--destination", default="", metavar="NAME", help="A destination of the backup role.  [default: its `to`]"
)
@click.option("--keep", type=click.IntRange(min=1), default=14, show_default=True, help="Daily backups to keep.")
@click.option("--keep-weekly", type=click.IntRange(min=0), default=0, help="Weekly backups to keep.")
@click.option("--keep-monthly", type=click.IntRange(min=0), default=0, help="Monthly backups to keep.")
@cloud_command
def put(settings: CloudSettings, name: str, **fields: Any) -> None:
    """Create JOB, or replace all of its settings. Options that you omit return to their defaults."""
    _show(settings, _call(settings, "PUT", name, body=fields), f"{name} runs daily at {fields['at']} UTC")


@job.command(epilog=examples("plasma backup job run nightly"))
@click.argument("name", metavar="JOB")
@cloud_command
def run(settings: CloudSettings, name: str) -> None:
    """Request a run of JOB now, without waiting for it."""
    _show(settings, _call(settings, "POST", name, "run"), f"requested a run of {name}; see `plasma task list`")


@job.command(epilog=examples("plasma backup job delete nightly"))
@click.argument("name", metavar="JOB")
@cloud_command
def delete(settings: CloudSettings, name: str) -> None:
    """Delete JOB. Its backups stay, and are no longer pruned."""
    _call(settings, "DELETE", name)
    _show(settings, {"name": name}, f"deleted the backup job {name}")


def _call(settings: CloudSettings, method: str, *below: str, body: object = None) -> Any:
    from plasmacloud.iam.client.session import at

    path = at("backup-jobs", *below)
    return settings.run_api(lambda api: api.call(method, path, object, body), hint="run `plasma login` or pass --api")


def _show(settings: CloudSettings, result: Any, sentence: str) -> None:
    if settings.output == "table":
        click.echo(sentence)
    else:
        emit(result, settings.output)
