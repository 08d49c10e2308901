"""`plasma backup sealing-key`: the key of the secrets in unencrypted backups."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(
    "sealing-key",
    cls=LazyGroup,
    epilog=examples("plasma backup sealing-key export sealing.key", "plasma backup sealing-key import"),
)
def sealing_key() -> None:
    """Manage the key with which unencrypted backups seal TPM states, cloud-init data and webhooks.

    The cluster creates and keeps this key. You need your own copy once the cluster is lost.
    """


@sealing_key.command(epilog=examples("plasma backup sealing-key export sealing.key"))
@click.argument("file", type=FILE)
@cluster_command
def export(settings: Settings, file: Path) -> None:
    """Write the cluster's sealing key to a new FILE."""
    from plasmacloud.backup.encryption import key_check, make_key
    from plasmacloud.backup.sealing import IMPORT_COMMAND, ensure_sealing_key

    make_key(file, key := settings.run(ensure_sealing_key))
    advice = f"keep it outside the cluster and apart from the backups, and confirm that copy with `{IMPORT_COMMAND}`"
    print_result({"id": key_check(key)}, settings.output, f"wrote the key {key_check(key)} to {file}; {advice}")


@sealing_key.command("import", epilog=examples("plasma backup sealing-key import --key-file /media/usb/sealing.key"))
@option("--key-file", type=FILE, help="Your copy of the key.  [default: prompt]")
@cluster_command
def import_key(settings: Settings, key_file: Path | None) -> int:
    """Confirm your copy of the sealing key, or give it to a restored cluster.

    A restored cluster gets its sealed cloud-init data and webhooks back, and can then restore VMs completely.

    Exit code 9 means that another key is still needed, or is still unconfirmed.
    """
    from plasmacloud.backup.encryption import key_check, parse_key
    from plasmacloud.backup.records import UNCONFIRMED_SEALING_KEY
    from plasmacloud.backup.sealed_records import unseal_records
    from plasmacloud.backup.sealing import import_sealing_key

    text = ask_password(key_file, "your copy of the sealing key", "no key was given", hint="pass --key-file")
    if (key := parse_key(text)) is None:
        raise ConfigError("a sealing key has 64 hexadecimal digits", hint="see `plasma backup sealing-key export`")

    async def work(client: "Client") -> int:
        is_known, name = await import_sealing_key(client, key), key_check(key)
        records = await unseal_records(client, settings.tls)
        unconfirmed = [each.value.decode() for each in await client.get(UNCONFIRMED_SEALING_KEY)]
        lines = [f"your copy is the cluster's key {name}" if is_known else f"added the key {name}"]
        lines += (f"restored {each}" for each in records.restored)
        lines += (f"still sealed: {each}" for each in records.sealed)
        lines += (
            f"new backups are sealed with another key, {each}; export and import that too" for each in unconfirmed
        )
        result = {"id": name, "added": not is_known, "unconfirmed": unconfirmed, **records._asdict()}
        print_result(result, settings.output, "\n".join(lines))
        return ExitCode.INCOMPLETE if records.sealed or unconfirmed else ExitCode.OK

    return settings.run(work)
