"""`plasma backup verify`: read back stored backups, and record the results at the destination and in the store."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, PlasmaError, StorageError
from plasmacloud.cli.backup.options import CREDENTIALS, KEY, boot_options, open_place
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.backup.destinations import BackupDestination
    from plasmacloud.operations.backup.reports import Listings
    from plasmacloud.operations.backup.selection import Selection
    from plasmacloud.operations.backup.sources import Source


@click.command(
    epilog=examples("plasma backup verify /mnt/nas/plasma", "plasma backup verify /mnt/nas/plasma --of vms/web1 --boot")
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--of", default="", metavar="WHAT", help="Verify one backup of this source, such as vms/NAME.")
@click.option("--boot", is_flag=True, help="Boot the backup as a temporary VM that has no NIC.")
@boot_options
@KEY
@CREDENTIALS
@cluster_command
def verify(
    settings: Settings,
    place: str,
    name: str | None,
    of: str,
    *,
    boot: bool,
    key_file: Path | None,
    s3_credentials: Path | None,
    **boot_settings: Any,
) -> None:
    """Read back all backups of all sources in PLACE, and record the results.

    With BACKUP, only that backup is verified, and with --of alone the source's newest one.

    Exit code 7 means that a backup cannot be restored, or could not be checked. Backups under another key fail only if
    their checksum is wrong or a chunk is missing, but the key must open the newest backup of the store.
    """
    from plasmacloud.common.tasks.recorder import recording
    from plasmacloud.operations.backup.destinations import stored_sources
    from plasmacloud.operations.backup.encryption import read_key
    from plasmacloud.operations.backup.selection import Selection

    of, key = of.strip("/"), None if key_file is None else read_key(key_file)
    top = open_place(settings, place, s3_credentials)
    selection = Selection(named=(), tls=settings.tls, boot=("*",) if boot else (), **boot_settings)

    async def work(client: "Client") -> None:
        single = bool(of or name or boot)
        sources = [of] if single else await stored_sources(top)
        try:
            async with recording(client, "verify", of or ("store" if single else "all"), "backup") as task:
                task.result = "the backups can be restored"
                if single:
                    await _verify_one(client, top.below(of), selection.source(of), name, key, boot=boot)
                else:
                    task.result = await _verify_all(client, top, selection, sources, key)
        finally:
            await _update_status(client, settings, top, sources)

    settings.run(work)


async def _verify_one(
    client: "Client", place: "BackupDestination", source: "Source", name: str | None, key: bytes | None, *, boot: bool
) -> None:
    from msgspec.structs import replace

    from plasmacloud.operations.backup.integrity import verify_backup
    from plasmacloud.operations.backup.reading import confirm_key
    from plasmacloud.operations.backup.restore import choose

    backup = await choose(place, name or next((each.name for each in await place.backups()), None))
    if boot and not (source.kind == "vm" and backup.layout):
        raise ConfigError("only an incremental VM backup can be booted", hint="select one with --of vms/NAME")
    await confirm_key(place, backup, key)
    backup = await verify_backup(place, source, replace(backup, read_all_ns=0), key, client)
    if backup.trial is None or backup.failed:
        raise StorageError(f"{backup.name} cannot be restored: {backup.problem}")
    click.echo(f"{backup.name}: {'booted' if boot else 'verified'} in {backup.trial.took_s} s")


async def _verify_all(
    client: "Client", top: "BackupDestination", selection: "Selection", sources: list[str], key: bytes | None
) -> str:
    from plasmacloud.operations.backup.integrity import OTHER_KEY, check_source

    results = []
    for source in sources:
        async for name, problem in check_source(client, top.below(source), selection.source(source), key):
            click.echo(f"{source or 'store'}: {name}: {problem or 'verified'}")
            results.append(problem)
    verified, unopened = results.count(""), results.count(OTHER_KEY)
    problems = len(results) - verified - unopened
    if problems:
        hint = "the next backup stores damaged data again; see `plasma backup status`"
        raise StorageError(f"{problems} of {len(results)} backups did not pass", hint=hint)
    if unopened and not verified:
        raise StorageError(f"all backups in {top} need another key", hint="pass it with --key-file")
    if not verified:
        raise ConfigError(f"there are no backups in {top}", hint="check the location")
    if not unopened:
        return "the backups can be restored"
    errors.say(summary := f"{verified} of {len(results)} backups were verified; the others need another key")
    return summary


async def _update_status(client: "Client", settings: Settings, top: "BackupDestination", sources: list[str]) -> None:
    from plasmacloud.operations.backup.inventory import read_incarnations
    from plasmacloud.operations.backup.ownership import find_home, read_identity
    from plasmacloud.operations.backup.reports import refresh_reports

    async def list_sources(names: Sequence[str]) -> "Listings":
        current = await read_incarnations(client, settings.tls)
        return {
            name: [each for each in await top.below(name).backups() if name not in current or current[name].owns(each)]
            for name in names
        }

    try:
        if await find_home(top, cluster := await read_identity(client)) is not top:
            return
        folder = str(top).removesuffix(f"/clusters/{cluster.id}")
        await refresh_reports(client, folder, await list_sources(sources), {}, list_sources)
    except PlasmaError as error:
        errors.say(f"`plasma backup status` will show the results only after the next backup: {error}")
