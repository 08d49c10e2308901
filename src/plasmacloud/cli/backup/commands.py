"""`plasma backup`: create, schedule and list backups, each verified by a test restore."""

import asyncio
import fnmatch
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.backup.records import Backup
    from plasmacloud.operations.backup.schedule import Schedule
    from plasmacloud.operations.backup.sources import BackupSource

_FILE = click.Path(dir_okay=False, path_type=Path)
CREDENTIALS = click.option(
    "--s3-credentials", type=_FILE, help="S3 endpoint and keys.  [default: the `aws` CLI's settings]"
)
OF = click.option(
    "--of", default="", metavar="WHAT", help="vms/NAME, metrics/TENANT or election.  [default: the store]"
)


def _taking_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--machine", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
        CREDENTIALS,
        click.option("--key-file", type=_FILE, help="Encrypt with this key, created by `plasma backup key`."),
        click.option(
            "--keep",
            type=click.IntRange(min=1),
            default=14,
            show_default=True,
            help="Number of backups to keep per source. The newest verified backup is always kept.",
        ),
        click.option("--election", metavar="URL", help="Also back up the election tables in this PostgreSQL."),
        click.option("--metrics-token-file", type=_FILE, help="File with the FlareDB token, if one is required."),
        click.option("--metrics", multiple=True, metavar="TENANT", help="Also back up this FlareDB tenant."),
        click.option("--vms", multiple=True, metavar="PATTERN", help="Also back up these VMs, online; '*' for all."),
    ):
        command = option(command)
    return command


def _schedule(settings: Settings, place: str, given: dict[str, Any], **more: Any) -> "Schedule":
    from plasmacloud.operations.backup.destinations import open_destination
    from plasmacloud.operations.backup.encryption import read_key
    from plasmacloud.operations.backup.schedule import Schedule

    async def subjects(client: "Client") -> "list[BackupSource]":
        if not (given["election"] or given["metrics"] or given["vms"]):
            return []
        from plasmacloud.operations.backup.service_backups import ElectionSource, MetricsSource
        from plasmacloud.operations.backup.vm_backup import VmSource, names_with_disks

        there = await names_with_disks(client) if given["vms"] else []
        vms = {name for each in given["vms"] for name in (fnmatch.filter(there, each) if "*" in each else [each])}
        return [
            *map(ElectionSource, filter(None, [given["election"]])),
            *(MetricsSource(each, settings.tls, given["metrics_token_file"]) for each in given["metrics"]),
            *(VmSource(name, settings.tls) for name in sorted(vms)),
        ]

    key, where = given["key_file"] and read_key(given["key_file"]), open_destination(place, given["s3_credentials"])
    return Schedule(place=where, subjects=subjects, machine=given["machine"], key=key, keep=given["keep"], **more)


@click.group(
    cls=LazyGroup,
    lazy={
        "restore": Lazy("plasmacloud.cli.backup.restore:restore", "Restore a backup into a new store."),
        "restore-vm": Lazy("plasmacloud.cli.backup.restore:restore_vm", "Restore a backup as a new VM."),
        "fetch": Lazy("plasmacloud.cli.backup.restore:fetch", "Write a backup's contents to a file."),
    },
    epilog=examples(
        "plasma backup run /mnt/nas/plasma --vms '*'     # back up now, with a test restore",
        "plasma backup serve --to s3://offsite/plasma    # every six hours",
        "plasma backup list /mnt/nas/plasma",
        "plasma backup restore /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire",
    ),
)
def backup() -> None:
    """Back up the store and, optionally, VMs, metrics and elections. A PLACE is a directory or s3://BUCKET/PREFIX.

    A backup counts only after a test restore has verified it. Anyone who can read a backup can read all its data, so
    use --key-file if the destination is shared.
    """


@backup.command(
    epilog=examples(
        "plasma backup run /mnt/nas/plasma --vms 'web*' --metrics default",
        "plasma backup run s3://offsite/plasma --key-file /etc/plasma/backup.key --keep 30",
    )
)
@click.argument("place")
@_taking_options
@click.option("--no-trial", is_flag=True, help="Skip the test restore.")
@cluster_command
def run(settings: Settings, place: str, *, no_trial: bool, **given: Any) -> None:
    """Back up to PLACE now, and verify each backup with a test restore. The cluster keeps serving.

    The test restore runs on this machine and needs three times the size of the largest backup in TMPDIR.

    Exit code 7 means that PLACE is not writable or that a backup could not be restored.
    """
    schedule, taken = _schedule(settings, place, given, trial=not no_trial), dict[str, dict[str, Any]]()

    def tell(subject: "BackupSource", made: "Backup") -> None:
        taken[subject.below] = _plain(made)
        if settings.output == "table":
            place = schedule.place.below(subject.below)
            click.echo(f"{place}/{made.name}: {format_size(made.size_bytes)}, {_verification(made)}")

    problems = settings.run(lambda client: schedule.take_due(client, tell))
    if settings.output != "table" and taken:
        emit({**taken.pop("", {}), "others": taken}, settings.output)
    for problem in problems[1:]:
        errors.say(str(problem), color="red")
    if problems:
        raise problems[0]


@backup.command(epilog=examples("plasma backup serve --to /var/backups/plasma --every 6h --keep 28"))
@click.option("--to", "place", required=True, metavar="PLACE", help="A directory or s3://BUCKET/PREFIX.")
@_taking_options
@click.option("--every", "every_s", type=Duration(), default="6h", show_default=True, metavar="TIME", help="Interval.")
@log_options
@cluster_command
def serve(settings: Settings, place: str, *, every_s: float, log_level: str, log_format: str, **given: Any) -> None:
    """Take backups on a schedule, in the foreground. Logs go to stderr.

    Run it on several machines, with separate destinations or a shared one. With a shared destination, the first machine
    to find a backup due takes it. `plasma doctor` warns when the latest backup is too old.
    """
    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.signals import stop_on_signals

    configure_logging(log_level, log_format)
    schedule = _schedule(settings, place, given, every_s=every_s)

    async def work(client: "Client") -> None:
        task = asyncio.create_task(schedule.run(client))
        stop_on_signals(task.cancel, log=get_logger("backup"))
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    settings.run(work)


@backup.command(
    "list", epilog=examples("plasma backup list /mnt/nas/plasma", "plasma backup list /mnt/nas/plasma --of vms/web1")
)
@click.argument("place")
@OF
@CREDENTIALS
@cluster_command
def list_backups(settings: Settings, place: str, of: str, s3_credentials: Path | None) -> None:
    """List the backups in PLACE, newest first."""
    from plasmacloud.operations.backup.destinations import open_destination

    if "://" not in place and not Path(place, of).is_dir():
        raise ConfigError(f"directory {Path(place, of)} does not exist", hint="`plasma backup run PLACE` creates it")
    found = asyncio.run(open_destination(place, s3_credentials).below(of).backups())
    if settings.output != "table":
        emit([_plain(each) for each in found], settings.output)
        return
    now_s = time.time()
    rows = [
        [
            each.name,
            f"{format_duration(max(0, now_s - each.taken_ns / 1e9))} ago",
            format_size(each.size_bytes),
            each.keys or "",
            each.revision or "",
            "encrypted" if each.sealed else "",
            _verification(each),
        ]
        for each in found
    ]
    table(["BACKUP", "TAKEN", "SIZE", "KEYS", "REVISION", "", "TEST RESTORE"], rows)


@backup.command(epilog=examples("plasma backup key /etc/plasma/backup.key"))
@click.argument("file", type=_FILE)
def key(file: Path) -> None:
    """Generate a backup encryption key. Keep a copy elsewhere: encrypted backups cannot be restored without it."""
    from plasmacloud.operations.backup.encryption import make_key

    make_key(file)
    click.echo(f"wrote {file}; keep a copy separately from the backups")


def _verification(backup: "Backup") -> str:
    if backup.trial is None:
        return "not verified"
    if backup.trial.problem:
        return f"cannot be restored: {backup.trial.problem}"
    return f"restored in {backup.trial.took_s} s"


def _plain(backup: "Backup") -> dict[str, Any]:
    import msgspec

    return {**msgspec.to_builtins(backup), "proven": backup.proven}
