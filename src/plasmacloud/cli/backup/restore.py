"""`plasma backup restore`, `restore-vm` and `fetch`."""

import asyncio
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.backup.commands import CREDENTIALS, OF
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import private_file
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.server_options import FILE, FOLDER
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.backup.destinations import BackupDestination
    from plasmacloud.operations.backup.records import Backup

_KEY = click.option("--key-file", type=FILE, help="The key that the backup was encrypted with.")


def find_backup(
    where: str, of: str, name: str | None, key_file: Path | None, s3_credentials: Path | None
) -> "tuple[BackupDestination, Backup, bytes | None]":
    """Return the location, record and key of the named backup, or of the newest verified one. Raises `PlasmaError`."""
    from plasmacloud.operations.backup.destinations import open_destination
    from plasmacloud.operations.backup.encryption import read_key
    from plasmacloud.operations.backup.restore import choose

    place = open_destination(where, s3_credentials).below(of)
    return place, asyncio.run(choose(place, name)), None if key_file is None else read_key(key_file)


@click.command(
    epilog=examples(
        "plasma backup restore /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire --listen-peer 10.0.0.1:2380",
        "plasma backup restore /mnt/nas/plasma store-20261223T060000Z --name n1 --data-dir /var/lib/chainfire",
    ),
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--name", "member", required=True, help="Name of the store's first member.")
@click.option("--data-dir", required=True, type=FOLDER, help="Data directory to create; must be empty or absent.")
@click.option("--listen-peer", default="127.0.0.1:2380", show_default=True, help="Address for the other members.")
@_KEY
@CREDENTIALS
@cluster_command
def restore(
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
    from plasmacloud.operations.backup import restore as restoring

    _, chosen, _ = found = find_backup(place, "", name, **files)
    done = asyncio.run(restoring.restore(*found, member=member, data_dir=data_dir.absolute(), listen_peer=listen_peer))
    if settings.output != "table":
        emit({"backup": chosen.name, **done}, settings.output)
        return
    click.echo(f"{data_dir}: member {member} of a new store, with {done['total_keys']} records from {chosen.name}")
    errors.say("start it with:")
    click.echo(f"  {done['start']} --listen-client HOST:PORT")


@click.command(epilog=examples("plasma backup restore-vm /mnt/nas/plasma web1 --as web1-of-monday --start"))
@click.argument("place")
@click.argument("vm")
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--as", "new_name", metavar="NAME", help="Name of the new VM.  [default: the original name, if unused]")
@click.option("--start", is_flag=True, help="Start the VM after restoring it.")
@_KEY
@CREDENTIALS
@cluster_command
def restore_vm(
    settings: Settings,
    place: str,
    vm: str,
    name: str | None,
    *,
    new_name: str | None,
    start: bool,
    **files: Path | None,
) -> None:
    """Restore BACKUP, or the newest verified backup, as a new VM. Existing VMs are never overwritten.

    The VM gets the backed-up settings, a crash-consistent disk and a new address.
    """
    from plasmacloud.operations.backup import vm_backup
    from plasmacloud.operations.backup.creation import fetched
    from plasmacloud.vmc.service.vms import check_name, read_inventory

    _, chosen, _ = found = find_backup(place, f"vms/{check_name(vm)}", name, **files)
    wanted, image = check_name(new_name or vm), f"{vm[:40]}-{chosen.sha256[:12]}"

    async def work(client: "Client") -> None:
        if wanted in (await read_inventory(client)).vms:
            raise ConfigError(f"VM {wanted} already exists", hint="delete it, or choose another name with --as NAME")
        errors.say(f"reading {chosen.name}")
        async with fetched(*found) as file:
            await vm_backup.restore_vm(client, file, wanted, image, settings.tls, start=start)

    settings.run(work)
    click.echo(
        f"restored {wanted} from {chosen.name}" + ("" if start else f"; start it with: plasma vm start {wanted}")
    )
    errors.say(f"after the VM's first start, remove the restore image with: plasma image delete {image}")


@click.command(
    epilog=examples(
        "plasma backup fetch /mnt/nas/plasma --of metrics/default --to all.parquet   # for `plasma flaredb import`",
        "plasma backup fetch /mnt/nas/plasma --of election --to ha.backup            # for `plasma ha backup restore`",
        "plasma backup fetch /mnt/nas/plasma --of vms/web1 --to web1.qcow2",
    )
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@OF
@click.option("--to", "target", type=FILE, required=True, help="The file to write.")
@_KEY
@CREDENTIALS
def fetch(place: str, name: str | None, of: str, target: Path, **files: Path | None) -> None:
    """Verify and decrypt BACKUP, or the newest verified backup, and write its contents to a file."""
    from plasmacloud.operations.backup.creation import fetched

    _, chosen, _ = found = find_backup(place, of, name, **files)

    async def work() -> None:
        async with fetched(*found) as file:
            with file.open("rb") as source, private_file(target) as output:
                shutil.copyfileobj(source, output)

    asyncio.run(work())
    errors.say(f"wrote {chosen.name} to {target}")
