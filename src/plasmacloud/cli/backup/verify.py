"""`plasma backup verify`: read back stored backups, and record the results at the destination and in the store."""

import asyncio
from pathlib import Path
from typing import Any

import click

from plasmacloud.cli.backup.options import CREDENTIALS, KEY, boot_options, open_place, place_command, route_of
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.settings import Settings


@click.command(
    epilog=examples("plasma backup verify /mnt/nas/plasma", "plasma backup verify /mnt/nas/plasma --of vms/web1 --boot")
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@option("--of", default="", metavar="WHAT", help="Verify one backup of this source, such as vms/NAME.")
@option("--boot", is_flag=True, help="Boot the backup as a temporary VM that has no NIC.")
@boot_options
@KEY
@CREDENTIALS
@place_command
def verify(settings: Settings, place: str, key_file: Path | None, s3_credentials: Path | None, **check: Any) -> None:
    """Read back all backups of all sources in PLACE, and record the results.

    With BACKUP, only that backup is verified, and with --of alone the source's newest one. Verifying all of a
    copy needs no cluster.

    Exit code 7 means that a backup cannot be restored, or could not be checked. Backups under another key fail only if
    their checksum is wrong or a chunk is missing, but the key must open the newest backup of the store.
    """
    if route := route_of(place, "verify"):
        CloudSettings(settings).follow(route, check)
        return
    from plasmacloud.backup.encryption import read_key
    from plasmacloud.backup.management.copy_retention import read_copy_retention
    from plasmacloud.backup.readback import BackupCheck, Readback, verify_all
    from plasmacloud.backup.selection import Selection

    key, home = None if key_file is None else read_key(key_file), open_place(settings, place, s3_credentials)
    if not (check["of"] or check["name"] or check["boot"]) and asyncio.run(read_copy_retention(home)) is not None:
        asyncio.run(verify_all(None, home, key, Selection(named=(), tls=None), errors.say, click.echo))
        return
    settings.run(
        lambda client: Readback(client, home, key, settings.tls, errors.say, click.echo).run(BackupCheck(**check))
    )
