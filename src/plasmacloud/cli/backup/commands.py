"""`plasma backup`: backups, each restored for a trial."""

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
    from plasmacloud.operations.backup.sources import BackupSubject

_FILE = click.Path(dir_okay=False, path_type=Path)
CREDENTIALS = click.option(
    "--s3-credentials", type=_FILE, help="Endpoint and keys for s3://.  [default: as `aws` finds them]"
)
OF = click.option(
    "--of", default="", metavar="WHAT", help="vms/NAME, metrics/TENANT or election.  [default: the store]"
)


def _taking_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--machine", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
        CREDENTIALS,
        click.option("--key-file", type=_FILE, help="Encrypt with this key, as `plasma backup key` makes it."),
        click.option(
            "--keep",
            type=click.IntRange(min=1),
            default=14,
            show_default=True,
            help="Remove older backups than so many of each; the newest that a trial has proven stays.",
        ),
        click.option("--election", metavar="URL", help="Also the election's tables in this PostgreSQL."),
        click.option("--metrics-token-file", type=_FILE, help="If FlareDB asks for a token."),
        click.option("--metrics", multiple=True, metavar="TENANT", help="Also these samples of FlareDB."),
        click.option("--vms", multiple=True, metavar="PATTERN", help="Also these VMs, while they run; '*': all."),
    ):
        command = option(command)
    return command


def _schedule(settings: Settings, place: str, given: dict[str, Any], **more: Any) -> "Schedule":
    from plasmacloud.operations.backup.destinations import open_place
    from plasmacloud.operations.backup.encryption import read_key
    from plasmacloud.operations.backup.schedule import Schedule

    async def subjects(client: "Client") -> "list[BackupSubject]":
        if not (given["election"] or given["metrics"] or given["vms"]):
            return []
        from plasmacloud.operations.backup.service_backups import ElectionSubject, MetricsSubject
        from plasmacloud.operations.backup.vm_backup import VmSubject, names_with_disks

        there = await names_with_disks(client) if given["vms"] else []
        vms = {name for each in given["vms"] for name in (fnmatch.filter(there, each) if "*" in each else [each])}
        return [
            *map(ElectionSubject, filter(None, [given["election"]])),
            *(MetricsSubject(each, settings.tls, given["metrics_token_file"]) for each in given["metrics"]),
            *(VmSubject(name, settings.tls) for name in sorted(vms)),
        ]

    key, where = given["key_file"] and read_key(given["key_file"]), open_place(place, given["s3_credentials"])
    return Schedule(place=where, subjects=subjects, machine=given["machine"], key=key, keep=given["keep"], **more)


@click.group(
    cls=LazyGroup,
    lazy={
        "restore": Lazy("plasmacloud.cli.backup.restore:restore", "Begin a new store with a backup."),
        "restore-vm": Lazy("plasmacloud.cli.backup.restore:restore_vm", "Make a new VM of a backup."),
        "fetch": Lazy("plasmacloud.cli.backup.restore:fetch", "Write what is in a backup to a file."),
    },
    epilog=examples(
        "plasma backup run /mnt/nas/plasma --vms '*'     # now, each restored for a trial",
        "plasma backup serve --to s3://offsite/plasma    # every six hours",
        "plasma backup list /mnt/nas/plasma",
        "plasma backup restore /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire",
    ),
)
def backup() -> None:
    """Back up the store, and VMs, metrics and elections if you say so. A PLACE is a folder, or s3://BUCKET/PREFIX.

    A backup counts only once it was restored for a trial. Everybody who can read one can read all that is in it: use
    --key-file where a place is not yours alone.
    """


@backup.command(
    epilog=examples(
        "plasma backup run /mnt/nas/plasma --vms 'web*' --metrics default",
        "plasma backup run s3://offsite/plasma --key-file /etc/plasma/backup.key --keep 30",
    )
)
@click.argument("place")
@_taking_options
@click.option("--no-trial", is_flag=True, help="Do not restore it for a trial.")
@cluster_command
def run(settings: Settings, place: str, *, no_trial: bool, **given: Any) -> None:
    """Take backups now, into PLACE, and restore each for a trial. Serving goes on meanwhile.

    That is done here, and needs three times the size of the largest in TMPDIR.

    Exit code 7: the place cannot be written to, or a backup could not be restored.
    """
    schedule, taken = _schedule(settings, place, given, trial=not no_trial), dict[str, dict[str, Any]]()

    def tell(subject: "BackupSubject", made: "Backup") -> None:
        taken[subject.below] = _plain(made)
        if settings.output == "table":
            click.echo(
                f"{schedule.place.below(subject.below)}/{made.name}: {format_size(made.size_bytes)}, {_judge(made)}"
            )

    problems = settings.run(lambda client: schedule.take_due(client, tell))
    if settings.output != "table" and taken:
        emit({**taken.pop("", {}), "others": taken}, settings.output)
    for problem in problems[1:]:
        errors.say(str(problem), color="red")
    if problems:
        raise problems[0]


@backup.command(epilog=examples("plasma backup serve --to /var/backups/plasma --every 6h --keep 28"))
@click.option("--to", "place", required=True, metavar="PLACE", help="A folder, or s3://BUCKET/PREFIX.")
@_taking_options
@click.option("--every", "every_s", type=Duration(), default="6h", show_default=True, metavar="TIME", help="How often.")
@log_options
@cluster_command
def serve(settings: Settings, place: str, *, every_s: float, log_level: str, log_format: str, **given: Any) -> None:
    """Take backups again and again, in the foreground. The log goes to stderr.

    Run it on several machines: each with a place of its own, or all with the same, where the first one to find that it
    is time takes the backup for all. `plasma status` tells when the last one is too old.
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
    """Show the backups in PLACE, the newest first."""
    from plasmacloud.operations.backup.destinations import open_place

    if "://" not in place and not Path(place, of).is_dir():
        raise ConfigError(f"there is no folder {Path(place, of)}", hint="`plasma backup run FOLDER` makes it")
    found = asyncio.run(open_place(place, s3_credentials).below(of).backups())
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
            _judge(each),
        ]
        for each in found
    ]
    table(["BACKUP", "TAKEN", "SIZE", "KEYS", "REVISION", "", "TRIAL"], rows)


@backup.command(epilog=examples("plasma backup key /etc/plasma/backup.key"))
@click.argument("file", type=_FILE)
def key(file: Path) -> None:
    """Make a key to encrypt backups with. Keep a copy elsewhere: without it they are worth nothing."""
    from plasmacloud.operations.backup.encryption import make_key

    make_key(file)
    click.echo(f"{file}: keep a copy where the backups are not")


def _judge(backup: "Backup") -> str:
    if backup.trial is None:
        return "not restored for a trial"
    if backup.trial.problem:
        return f"cannot be restored: {backup.trial.problem}"
    return f"restored in {backup.trial.took_s} s"


def _plain(backup: "Backup") -> dict[str, Any]:
    import msgspec

    return {**msgspec.to_builtins(backup), "proven": backup.proven}
