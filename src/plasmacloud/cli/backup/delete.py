"""The commands that delete backups: `plasma backup delete` and `purge`, and `plasma vm backup delete`."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import counted
from plasmacloud.cli.backup.options import CREDENTIALS, OF, place_command, route_of
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command, project_command
from plasmacloud.cli.common.confirmation import confirm, confirm_loss, should_ask, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.common.settings import Settings, duration_option
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.backup.management.deletion import DeletedBackup
    from plasmacloud.client import Client

_DRY_RUN = option("--dry-run", is_flag=True, help="Only list what would be deleted.")


@click.command(
    epilog=examples(
        "plasma backup delete /mnt/nas/plasma bucket-20261223T060000Z --of buckets/photos",
        "plasma backup delete /srv/vault --copied-within 3d --dry-run",
    )
)
@click.argument("place")
@click.argument("name", required=False, metavar="[BACKUP|IDENTITY]")
@OF
@duration_option("--copied-within", "within_s", default=None, help="In a copy: all backups that arrived in this time.")
@_DRY_RUN
@CREDENTIALS
@yes_option
@place_command
def delete(
    settings: Settings, place: str, name: str | None, of: str, s3_credentials: Path | None, **given: Any
) -> None:
    """Delete one backup in PLACE, or a source's backups with an IDENTITY that no longer exists.

    Nothing is deleted if one of them is held or locked. The cluster is asked for its holds, unless PLACE is a copy.
    """
    from plasmacloud.backup.catalog.registry import Destination, existing_home
    from plasmacloud.backup.management import deletion
    from plasmacloud.backup.management.copy_retention import read_copy_retention

    if (name is None) == (given["within_s"] is None) or (name is None and of):
        raise click.UsageError("specify either a backup or an identity of one source, or --copied-within")
    source, since_ns = of.strip("/"), time.time_ns() - int((given["within_s"] or 0) * 1e9)
    destination, route = Destination.of("", place, None, s3_credentials), route_of(place, "backups")
    is_copy = not route and asyncio.run(read_copy_retention(destination.open())) is not None
    if name is None and not is_copy:
        raise ConfigError(f"{place} is not a copy", hint="--copied-within applies to targets of `plasma backup copy`")

    async def in_copy(dry_run: bool) -> "list[DeletedBackup]":
        copy = destination.open()
        if name is None:
            selection = await deletion.select_arrivals(copy, since_ns)
        else:
            selection = await deletion.select_named(None, None, destination.place, copy, source, name)
        return await deletion.delete_copies(copy, selection, dry_run=dry_run)

    async def in_cluster(client: "Client", dry_run: bool) -> "list[DeletedBackup]":
        home = await existing_home(client, destination)
        selection = await deletion.select_named(client, settings.tls, destination.place, home, source, name or "")
        return await deletion.delete_backups(client, selection, dry_run=dry_run)

    def run(dry_run: bool) -> "list[DeletedBackup]":
        if route:
            return _send(CloudSettings(settings), route, {"of": source, "name": name, "dry_run": dry_run})
        return asyncio.run(in_copy(dry_run)) if is_copy else settings.run(lambda client: in_cluster(client, dry_run))

    _confirm_and_run(run, settings.output, dry_run=given["dry_run"], yes=given["yes"])


@click.command(epilog=examples("plasma backup purge 5f0c2a9e41d84b7c9a3e6d1f08b2c4a7 --dry-run"))
@click.argument("identity")
@_DRY_RUN
@yes_option
@cloud_command
def purge(settings: CloudSettings, identity: str, dry_run: bool, yes: bool) -> None:
    """Delete all backups of a deleted VM or bucket, at all of the cluster's destinations.

    `plasma backup catalog` shows its IDENTITY. The backups of a successor with the same name stay.
    """

    def run(dry_run: bool) -> "list[DeletedBackup]":
        return _send(settings, at("backup-catalog", identity), {"dry_run": dry_run})

    _confirm_and_run(run, settings.output, dry_run=dry_run, yes=yes)


@click.command(epilog=examples("plasma vm backup delete web1 vm-20261223T060000Z"))
@vm_argument
@click.argument("name", metavar="BACKUP")
@click.option("--destination", default="", metavar="NAME", help="Its destination, if several have such a backup.")
@yes_option
@project_command("vm")
def delete_of_vm(settings: CloudSettings, vm: str, name: str, destination: str, yes: bool) -> None:
    """Delete BACKUP, unless it is held or locked. All other backups stay complete."""
    confirm_loss(settings, f"the backup {name} of {vm}", yes=yes)
    deleted = _send(settings, at("vms", vm, "backups", name), {"destination": destination})
    print_result(deleted, settings.output, f"deleted {_summary(deleted)}")


def _send(settings: CloudSettings, path: str, query: dict[str, Any]) -> "list[DeletedBackup]":
    from plasmacloud.backup.management.deletion import DeletedBackup
    from plasmacloud.cli.common.cloud.transport import COPY_S

    query = {name: value for name, value in query.items() if value}
    return settings.call("DELETE", path, list[DeletedBackup], query=query, within_s=COPY_S)


def _confirm_and_run(run: "Callable[[bool], list[DeletedBackup]]", output: str, *, dry_run: bool, yes: bool) -> None:
    if dry_run:
        planned = run(True)
        lines = [safe(f"{each.place}: {each.source}: {each.name}") for each in planned]
        print_result(planned, output, "\n".join([*lines, f"would delete {_summary(planned)}"]))
        return
    if should_ask(yes=yes):
        confirm(f"This permanently deletes {_summary(run(True))}. Continue?")
    print_result(deleted := run(False), output, f"deleted {_summary(deleted)}")


def _summary(backups: "list[DeletedBackup]") -> str:
    from plasmacloud.backup.coverage import name_sources

    sources = name_sources(sorted({each.source for each in backups}))
    return safe(counted(len(backups), "backup") + (sources and f" of {sources}"))
