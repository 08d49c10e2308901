"""`plasma backup confirm-master-key`: shows a copy of the S3 master key, which unencrypted backups need."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.command(epilog=examples("plasma backup confirm-master-key --key-file /media/usb/s3.key"))
@option("--key-file", type=FILE, help="The copy that you keep outside the cluster.  [default: prompt]")
@cluster_command
def confirm_master_key(settings: Settings, key_file: Path | None) -> None:
    """Confirm your copy of the S3 master key, without which the SSE-S3 objects of unencrypted backups are lost."""
    from plasmacloud.backup.catalog.index import status_entries
    from plasmacloud.backup.inventory import object_metadata
    from plasmacloud.backup.records import CONFIRMED_KEYS
    from plasmacloud.lightningstor.encryption import read_keyring
    from plasmacloud.lightningstor.operations import read_layout

    if key_file is None or str(key_file) == "-":
        text = ask_password(key_file, "your copy of the master key", "no key was given", hint="pass --key-file")
    else:
        text = read_text_file(key_file, "the master key")
    shown = read_keyring(text, "your copy").ids

    async def work(client: "Client") -> list[str]:
        known = {name for each in await status_entries(client) for name in each.newest.master_keys}
        async with object_metadata(client, settings.tls) as metadata:
            known.update(*(each.key_ids for each in (await read_layout(metadata)).servers.values()))
        if not (confirmed := sorted(known.intersection(shown))):
            raise ConfigError("this is not one of the cluster's S3 master keys", hint="copy encryption-key-file again")
        for name in confirmed:
            await client.put(CONFIRMED_KEYS + name)
        return confirmed

    confirmed = settings.run(work)
    print_result({"confirmed": confirmed}, settings.output, f"confirmed your copy of: {', '.join(confirmed)}")
