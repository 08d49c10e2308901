"""`plasma backup`: backups of the store, each restored for a trial, and the way back from them."""

import asyncio
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli import errors
from plasmacloud.cli.lazy import LazyGroup, examples
from plasmacloud.cli.log_options import log_options
from plasmacloud.cli.output import emit, table
from plasmacloud.cli.settings import Duration, Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.backup.records import Backup

_FILE = click.Path(dir_okay=False, path_type=Path)
_FOLDER = click.Path(file_okay=False, path_type=Path)


def _folder_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--key-file", type=_FILE, help="Encrypt with this key, as `plasma backup key` makes it."),
        click.option(
            "--keep",
            type=click.IntRange(min=1),
            default=14,
            show_default=True,
            help="Remove older backups than so many; the newest that a trial has proven stays.",
        ),
        click.option("--machine", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
    ):
        command = option(command)
    return command


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma backup run /mnt/nas/plasma               # one now, restored for a trial",
        "plasma backup serve --to /mnt/nas/plasma        # every six hours",
        "plasma backup list /mnt/nas/plasma",
        "plasma backup restore /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire",
    ),
)
def backup() -> None:
    """Back up the store: VMs and their owners, machines, users and roles. Disks of VMs are not in it.

    A backup counts only once it was restored for a trial. Everybody who can read one can read all that is in the store:
    use --key-file where a folder is not yours alone.
    """


@backup.command(
    epilog=examples(
        "plasma backup run /mnt/nas/plasma",
        "plasma backup run /mnt/nas/plasma --key-file /etc/plasma/backup.key --keep 30",
    )
)
@click.argument("folder", type=_FOLDER)
@_folder_options
@click.option("--no-trial", is_flag=True, help="Do not restore it for a trial.")
@cluster_command
def run(settings: Settings, folder: Path, *, key_file: Path | None, keep: int, machine: str, no_trial: bool) -> None:
    """Take a backup now, into FOLDER, and restore it for a trial. Serving goes on meanwhile.

    The trial starts a member of its own from the backup, here, and needs three times its size in TMPDIR.

    Exit code 7: the folder cannot be written to, or the backup could not be restored.
    """
    from plasmacloud.backup.folder import Folder
    from plasmacloud.backup.schedule import report
    from plasmacloud.backup.sealing import read_key
    from plasmacloud.backup.taking import take
    from plasmacloud.client import Client

    place, key = Folder(folder), None if key_file is None else read_key(key_file)

    async def work(client: Client) -> "Backup":
        taken = await take(client, place, machine=machine, key=key, trial=not no_trial, keep=keep)
        await report(client, place, machine=machine)
        return taken

    taken = settings.run(work)
    if settings.output != "table":
        emit(_plain(taken), settings.output)
    else:
        click.echo(f"{place.data(taken)}: {format_size(taken.size_bytes)}, revision {taken.revision}, {_judge(taken)}")
    if taken.trial is not None and taken.trial.problem:
        raise StorageError(f"{taken.name} could not be restored for a trial: {taken.trial.problem}")


@backup.command(epilog=examples("plasma backup serve --to /var/backups/plasma --every 6h --keep 28"))
@click.option("--to", "folder", type=_FOLDER, required=True, help="The folder with the backups.")
@_folder_options
@click.option("--every", "every_s", type=Duration(), default="6h", show_default=True, metavar="TIME", help="How often.")
@log_options
@cluster_command
def serve(
    settings: Settings,
    folder: Path,
    *,
    key_file: Path | None,
    keep: int,
    machine: str,
    every_s: float,
    log_level: str,
    log_format: str,
) -> None:
    """Take backups again and again, in the foreground. The log goes to stderr.

    Run it on several machines: each with a folder of its own, or all with the same, where the first one to find that it
    is time takes the backup for all. `plasma status` tells when the last one is too old.
    """
    from plasmacloud.backup.folder import Folder
    from plasmacloud.backup.schedule import Schedule
    from plasmacloud.backup.sealing import read_key
    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.signals import stop_on_signals

    configure_logging(log_level, log_format)
    key = None if key_file is None else read_key(key_file)
    make_client = settings.client_maker()

    async def main() -> None:
        async with make_client() as client:
            schedule = Schedule(client, Folder(folder), machine=machine, key=key, every_s=every_s, keep=keep)
            task = asyncio.create_task(schedule.run())
            stop_on_signals(task.cancel, log=get_logger("backup"))
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    asyncio.run(main())


@backup.command(
    "list", epilog=examples("plasma backup list /mnt/nas/plasma", "plasma backup list /mnt/nas/plasma -o json")
)
@click.argument("folder", type=_FOLDER)
@cluster_command
def list_backups(settings: Settings, folder: Path) -> None:
    """Show the backups in FOLDER, the newest first."""
    from plasmacloud.backup.folder import Folder

    if not folder.is_dir():
        raise ConfigError(f"there is no folder {folder}", hint="`plasma backup run FOLDER` makes it")
    found = Folder(folder).backups()
    if settings.output != "table":
        emit([_plain(each) for each in found], settings.output)
        return
    now_s = time.time()
    rows = [
        [
            each.name,
            f"{format_duration(max(0, now_s - each.taken_ns / 1e9))} ago",
            format_size(each.size_bytes),
            each.keys,
            each.revision,
            "encrypted" if each.sealed else "",
            _judge(each),
        ]
        for each in found
    ]
    table(["BACKUP", "TAKEN", "SIZE", "KEYS", "REVISION", "", "TRIAL"], rows)


@backup.command(
    "restore",
    epilog=examples(
        "plasma backup restore /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire --listen-peer 10.0.0.1:2380",
        "plasma backup restore /mnt/nas/plasma store-20261223T060000Z --name n1 --data-dir /var/lib/chainfire",
    ),
)
@click.argument("folder", type=_FOLDER)
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--name", "member", required=True, help="Name of the store's first member.")
@click.option("--data-dir", required=True, type=_FOLDER, help="The directory to make. It must be empty or not exist.")
@click.option("--listen-peer", default="127.0.0.1:2380", show_default=True, help="Address for the other members.")
@click.option("--key-file", type=_FILE, help="The key that the backup was encrypted with.")
@cluster_command
def restore_backup(
    settings: Settings,
    folder: Path,
    name: str | None,
    *,
    member: str,
    data_dir: Path,
    listen_peer: str,
    key_file: Path | None,
) -> None:
    """Begin a new store with BACKUP, or with the newest that a trial has proven.

    Makes the data directory of its first member, and says how to start it; the others join with `--join`. Members of
    the old store cannot talk to the new one. Revisions begin far above the old ones, so that clients which have seen
    more than the backup has read everything anew.
    """
    from plasmacloud.backup.folder import Folder
    from plasmacloud.backup.restoring import choose, restore
    from plasmacloud.backup.sealing import read_key

    place = Folder(folder)
    chosen = choose(place, name)
    key = None if key_file is None else read_key(key_file)
    place_of_data = data_dir.absolute()
    done = asyncio.run(restore(place, chosen, key, member=member, data_dir=place_of_data, listen_peer=listen_peer))
    body = {"backup": chosen.name, **done}
    if settings.output != "table":
        emit(body, settings.output)
        return
    click.echo(f"{data_dir}: member {member} of a new store, with {done['total_keys']} records of {chosen.name}")
    errors.say("start it with:")
    click.echo(f"  {done['start']} --listen-client HOST:PORT")


@backup.command(epilog=examples("plasma backup key /etc/plasma/backup.key"))
@click.argument("file", type=_FILE)
def key(file: Path) -> None:
    """Make a key to encrypt backups with. Keep a copy elsewhere: without it they are worth nothing."""
    from plasmacloud.backup.sealing import make_key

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
