"""The commands that read backups: `plasma backup restore-store` and its variants, and `fetch`."""

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.units import format_elapsed
from plasmacloud.cli.backup.options import (
    CREDENTIALS,
    KEY,
    METRICS_TOKEN,
    OF,
    RESTORE_KEY,
    key_for_restore,
    open_place,
    place_command,
    route_of,
)
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import private_file
from plasmacloud.cli.common.options import FILE, FOLDER, option
from plasmacloud.cli.common.output import emit, print_result, safe
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.common.task_recording import client_if_configured, recording_if_configured

if TYPE_CHECKING:
    from plasmacloud.backup.destinations import BackupDestination
    from plasmacloud.backup.records import Backup
    from plasmacloud.client import Client

_STORE_CHECK_S = 2.0


def find_backup(
    where: str, of: str, name: str | None, key_file: Path | None, s3_credentials: Path | None
) -> "tuple[BackupDestination, Backup, bytes | None]":
    """Return the location, record and key of the named backup, or of the newest verified one. Raises `PlasmaError`."""
    from plasmacloud.backup.encryption import read_key
    from plasmacloud.backup.restore import choose_for_restore

    place, chosen = asyncio.run(choose_for_restore(open_place(None, where, s3_credentials), of, name, errors.say))
    return place, chosen, None if key_file is None else read_key(key_file)


@contextlib.asynccontextmanager
async def holding_if_configured(
    settings: Settings, place: "BackupDestination", backup: "Backup", holder: str
) -> AsyncIterator[None]:
    """Hold a backup during the block, if the command has a cluster that answers."""
    from plasmacloud.backup.holds import holding
    from plasmacloud.backup.ownership import CLUSTER
    from plasmacloud.client import ClientError

    async with contextlib.AsyncExitStack() as stack:
        if client := client_if_configured(settings):
            try:
                await (await stack.enter_async_context(client)).get(CLUSTER, timeout=_STORE_CHECK_S)
                await stack.enter_async_context(holding(client, place, backup, holder))
            except ClientError as error:
                errors.say(f"cannot hold {backup.name}, so a prune may remove it meanwhile: {error}")
        yield


@click.command(
    epilog=examples(
        "plasma backup restore-store /mnt/nas/plasma --name n1 --data-dir /srv/store --listen-peer 10.0.0.1:2380",
        "plasma backup restore-store /mnt/nas/plasma store-20261223T060000Z --name n1 --data-dir /var/lib/chainfire",
    ),
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@option("--name", "member", required=True, help="Name of the store's first member.")
@option("--data-dir", required=True, type=FOLDER, help="Data directory to create; must be empty or absent.")
@option("--listen-peer", default="127.0.0.1:2380", help="Address for the other members.")
@KEY
@CREDENTIALS
@cluster_command
def restore_store(
    settings: Settings,
    place: str,
    name: str | None,
    member: str,
    data_dir: Path,
    listen_peer: str,
    **files: Path | None,
) -> None:
    """Restore BACKUP, or the newest verified backup, into a new store.

    Creates the data directory of the first member and prints the command that starts it. Other members join with
    `--join`. Members of the old store cannot connect to the new one. Revisions start far above the old ones, so clients
    that have seen changes newer than the backup read everything again.
    """
    from plasmacloud.backup import restore as restoring
    from plasmacloud.base.store_keys import UNREVIEWED_ACCESS
    from plasmacloud.control.silence import SILENT

    _, chosen, _ = found = find_backup(place, "", name, **files)
    done = asyncio.run(
        restoring.restore(*found, member=member, data_dir=data_dir.absolute(), listen_peer=listen_peer, silent=True)
    )
    if chosen.warning:
        errors.say(safe(chosen.warning))
    if settings.output != "table":
        emit({"backup": chosen.name, **done}, settings.output)
        return
    click.echo(f"{data_dir}: member {member} of a new store, with {done['total_keys']} records from {chosen.name}")
    if done["silent"]:
        errors.say("its users, tokens and S3 keys are suspended until you run: plasma iam review")
        errors.say("its services will send nothing outside and take no backups until you run: plasma backup resume")
    else:
        errors.say("the store could not be silenced, so its services will replicate and take backups at once")
        errors.say(f"to prevent that, run this before you start any of them: plasma kv put {SILENT} yes")
        errors.say(f"to suspend credentials that were revoked since the backup: plasma kv put {UNREVIEWED_ACCESS} yes")
    errors.say("start it with:")
    click.echo(f"  {done['start']} --listen-client HOST:PORT")


@click.command(epilog=examples("plasma backup restore-bucket /mnt/nas/plasma photos --as photos-of-monday"))
@click.argument("place")
@click.argument("bucket")
@click.argument("name", required=False, metavar="[BACKUP]")
@option("--as", "new_name", metavar="NAME", help="The bucket to restore into.  [default: the original name]")
@RESTORE_KEY
@CREDENTIALS
@place_command
def restore_bucket(
    settings: Settings, place: str, key_file: Path | None, s3_credentials: Path | None, unencrypted: bool, **given: Any
) -> int:
    """Restore the object versions of BACKUP, or of the newest backup, that the bucket lacks.

    A missing bucket is created with its owner and settings. Existing objects are never overwritten, so you can repeat
    the command, also with an older backup.

    Exit code 7 means that the listed objects could not be restored.
    """
    from plasmacloud.backup.services.bucket_restore import BucketRestore

    request = BucketRestore(**given)
    if route := route_of(place, "restore-bucket"):
        result = CloudSettings(settings).follow(route, request)
    else:
        home = open_place(settings, place, s3_credentials)
        key = key_for_restore(settings, home, key_file, unencrypted=unencrypted)
        result = settings.run(lambda client: request.run(client, home, key, settings.tls, errors.say))
    lines = [f"restored {result['restored']} objects of {request.target} from {result['backup']}"]
    lines += (f"NOT restored: {item!r}: {reason}" for item, reason in sorted(result["missing"].items()))
    print_result(result, settings.output, "\n".join(lines))
    return ExitCode.STORAGE if result["missing"] else ExitCode.OK


@click.command(epilog=examples("plasma backup restore-all /mnt/nas/plasma --key-file backup.key"))
@click.argument("place")
@option("--accept-loss", is_flag=True, help="Give up what still cannot be restored, so that backups cover the rest.")
@RESTORE_KEY
@CREDENTIALS
@METRICS_TOKEN
@cluster_command
def restore_all(
    settings: Settings,
    place: str,
    key_file: Path | None,
    s3_credentials: Path | None,
    metrics_token_file: Path | None,
    *,
    accept_loss: bool,
    unencrypted: bool,
) -> int:
    """Restore all images, VMs, objects and metrics after `plasma cluster init --from-backup --disks-lost`.

    Join the other machines first. VMs that were running are started. Repeat the command to continue after a failure.

    Exit code 9 means that something was not restored.
    """
    from plasmacloud.backup.lost_disks import unmark_lost
    from plasmacloud.backup.recovery import Recovery
    from plasmacloud.control.silence import REMINDER, is_silent

    where = open_place(settings, place, s3_credentials)
    key = key_for_restore(settings, where, key_file, unencrypted=unencrypted)

    async def work(client: "Client") -> Recovery:
        job = Recovery(client, where, key, settings.tls, errors.say, metrics_token_file, accepts_loss=accept_loss)
        await job.run()
        for source in job.failed if accept_loss else ():
            await unmark_lost(client, source)
        if await is_silent(client):
            errors.say(REMINDER)
        return job

    done = settings.run(work)
    if settings.output != "table":
        result = {"restored": done.restored, "failed": done.failed, "missing": done.missing, "left_out": done.left_out}
        emit(result, settings.output)
    else:
        for source, taken_ns in done.restored.items():
            click.echo(f"{source}: restored as of {format_elapsed(time.time_ns() - taken_ns)} ago")
            for item, reason in sorted(done.missing.get(source, {}).items()):
                click.echo(f"  {item!r}: {reason}")
        for source, why in done.failed.items():
            click.echo(f"{source}: NOT restored: {why}")
            for item, reason in sorted(done.missing.get(source, {}).items()):
                click.echo(f"  {item!r}: {reason}")
        for source, advice in done.left_out.items():
            click.echo(f"{source}: left out: {advice}")
    if done.failed and accept_loss:
        errors.say("the recovery is finished without the data listed above")
    elif done.failed:
        errors.say("run this command again, or pass --accept-loss to give up what is missing")
    elif not done.restored and not done.left_out:
        errors.say("nothing is waiting to be restored")
    return ExitCode.INCOMPLETE if done.failed or done.left_out else ExitCode.OK


@click.command(
    epilog=examples(
        "plasma backup fetch /mnt/nas/plasma --of metrics/default --to all.parquet   # for `plasma flaredb import`",
        "plasma backup fetch /mnt/nas/plasma --of election --to ha.backup            # for `plasma ha backup restore`",
        "plasma backup fetch /mnt/nas/plasma --of vms/web1 --to web1.qcow2",
        "plasma backup fetch /mnt/nas/plasma --of vms/web1 --item settings --to web1.toml",
        "plasma backup fetch /mnt/nas/plasma --of buckets/photos --item 2026/cat.jpg --to cat.jpg",
    )
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@OF
@option("--item", default="", help="The volume, object, image or file to write.  [default: a VM's root disk]")
@option("--to", "target", type=FILE, required=True, help="The file to write.")
@KEY
@CREDENTIALS
@cluster_command
def fetch(
    settings: Settings, place: str, name: str | None, of: str, item: str, target: Path, **files: Path | None
) -> None:
    """Verify and decrypt BACKUP, or the newest verified backup, and write its contents to a file.

    A VM's volume is written in qcow2 format, and its item `settings` like `plasma vm export`. The command needs no
    cluster, and uses one only to hold the backup and to record its task.
    """
    from plasmacloud.backup.export import export_item
    from plasmacloud.backup.reading import fetched, open_chunks
    from plasmacloud.cli.storage.bad_blocks import check_exported

    of = of.strip("/")
    _, chosen, _ = found = find_backup(place, of, name, **files)

    async def work() -> None:
        if chosen.layout:
            async with open_chunks(*found, of) as reader:
                bad = reader.accept_bad_ranges().get(volume := "" if item == "root" else item, [])
                with private_file(target) as output:
                    await export_item(reader, item, output)
            check_exported(target, bad, is_unverified=volume in reader.manifest.unverified)
            return
        if item:
            raise ConfigError(f"{chosen.name} is a single file", hint="omit --item")
        async with fetched(*found) as file:
            with file.open("rb") as source, private_file(target) as output:
                shutil.copyfileobj(source, output)

    async def recorded() -> None:
        async with (
            recording_if_configured(settings, "fetch", of or "store", "backup") as task,
            holding_if_configured(settings, *found[:2], "fetch"),
        ):
            await work()
            task.result = f"wrote {chosen.name} to a file"

    asyncio.run(recorded())
    errors.say(f"wrote {chosen.name} to {target}")
