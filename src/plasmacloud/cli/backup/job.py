"""`plasma backup job`: list, change and run the backup jobs that are stored in the cluster."""

import time
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, print_result, safe, table


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma backup job set nightly --at 02:30", "plasma backup job list"),
)
def job() -> None:
    """Manage scheduled backups of selected VMs."""


@job.command("list", epilog=examples("plasma backup job list -o yaml"))
@cloud_command
def list_jobs(settings: CloudSettings) -> None:
    """List the jobs with the results of their last runs."""
    from plasmacloud.backup.jobs.model import BackupJob

    jobs = settings.call("GET", "/v1/backup-jobs", list[BackupJob])
    if settings.output != "table":
        emit(jobs, settings.output)
        return
    rows = [
        [
            each.name,
            safe(each.when),
            safe(", ".join(each.settings.projects)) or ("-" if each.settings.vms else "all"),
            safe(", ".join(each.settings.tags)) or "any",
            safe(each.settings.destination) or "default",
            safe(each.describe(time.time_ns())),
        ]
        for each in jobs
    ]
    table(["JOB", "SCHEDULE", "PROJECTS", "TAGS", "DESTINATION", "STATE"], rows)
    for each in jobs:
        if each.settings.vms:
            click.echo(safe(f"{each.name} selects only: {', '.join(each.settings.vms)}"))


@job.command("set", epilog=examples("plasma backup job set shop --at 02:30 --in-project shop --exclude-disk scratch"))
@click.argument("name", metavar="JOB")
@option("--at", required=True, metavar="SCHEDULE", help="Such as 02:30, hourly, 'mon..fri 21:00' or monthly.")
@option("--time-zone", metavar="NAME", help="The schedule's time zone, such as Europe/Berlin.  [default: UTC]")
@option("--vm", "vms", multiple=True, metavar="NAME", help="Select only these VMs, as NAME or NAME@PROJECT.")
@option("--in-project", "projects", multiple=True, metavar="NAME", help="Select only VMs of these projects.")
@option("--tag", "tags", multiple=True, help="Select only VMs that have any of these tags.")
@option("--exclude-disk", "exclude_disks", multiple=True, metavar="[VM/]DISK", help="Leave out this disk's data.")
@option("--destination", default="", metavar="NAME", help="One of the cluster's destinations.  [default: `to`]")
@option(
    "--keep",
    type=click.IntRange(min=1),
    default=14,
    help="Keep this many latest backups, and the last one of as many days.",
)
@option("--keep-weekly", type=click.IntRange(min=0), default=0, help="Weekly backups to keep.")
@option("--keep-monthly", type=click.IntRange(min=0), default=0, help="Monthly backups to keep.")
@cloud_command
def put(settings: CloudSettings, name: str, **fields: Any) -> None:
    """Create JOB, or replace all of its settings. Options that you omit return to their defaults."""
    fields["vms"] = fields["vms"] or None
    saved = _call(settings, "PUT", name, body={field: value for field, value in fields.items() if value is not None})
    for warning in saved.get("warnings", ()):
        errors.say(f"warning: {warning}")
    zone = fields["time_zone"] or "UTC"
    sentence = f"{name} has the schedule {fields['at']} {zone}"
    if "next_ns" in saved:
        sentence += f"; its next run is on {datetime.fromtimestamp(saved['next_ns'] / 1e9, ZoneInfo(zone)):%a %F %R %Z}"
    print_result(saved, settings.output, sentence)


@job.command(epilog=examples("plasma backup job run nightly"))
@click.argument("name", metavar="JOB")
@cloud_command
def run(settings: CloudSettings, name: str) -> None:
    """Request a run of JOB now, without waiting for it."""
    requested = _call(settings, "POST", name, "run")
    print_result(requested, settings.output, f"requested a run of {name}; see `plasma task list`")


@job.command(epilog=examples("plasma backup job delete nightly"))
@click.argument("name", metavar="JOB")
@cloud_command
def delete(settings: CloudSettings, name: str) -> None:
    """Delete JOB. Its backups stay, and are no longer pruned."""
    _call(settings, "DELETE", name)
    print_result({"name": name}, settings.output, f"deleted the backup job {name}")


def _call(settings: CloudSettings, method: str, *below: str, body: object = None) -> Any:
    from plasmacloud.identity.api_paths import at

    return settings.call(method, at("backup-jobs", *below), object, body)
