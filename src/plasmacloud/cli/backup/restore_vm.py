"""`plasma backup restore-vm` and `attach-disk`: restore a VM, or its disks."""

import functools
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.throttling import throttled
from plasmacloud.cli.backup.options import (
    CREDENTIALS,
    RESTORE_KEY,
    TRUST_DISK,
    key_for_restore,
    open_place,
    print_progress,
)
from plasmacloud.cli.backup.restore_output import confirm_overwrite, show_plan, show_result
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.vm.undo import asking_if_permanent, no_undo_option

if TYPE_CHECKING:
    from plasmacloud.backup.records import Backup
    from plasmacloud.backup.services.restore_plan import RestorePlan, RestoreRequest
    from plasmacloud.client import Client


_ALLOW_DAMAGED = option(
    "--allow-damaged", is_flag=True, help="Restore the rest of a damaged or partly sealed backup, and exit with 7."
)


class _LostRanges:
    """Prints the ranges that are restored as zeros, and the sealed parts that are left out."""

    def __init__(self) -> None:
        self.exit_code = ExitCode.OK

    def __call__(self, volume: str, span: tuple[int, int]) -> None:
        self.exit_code = ExitCode.STORAGE
        click.echo(f"NOT restored: {span[1]} bytes at offset {span[0]} of the disk {volume or 'root'}")

    def lacks(self, part: str) -> None:
        self.exit_code = ExitCode.STORAGE
        click.echo(f"NOT restored: {part}")


@click.command(epilog=examples("plasma backup restore-vm /mnt/nas/plasma web1 --as web1-of-monday --start"))
@click.argument("place")
@click.argument("vm")
@click.argument("name", required=False, metavar="[BACKUP]")
@option("--as", "new_name", metavar="NAME", help="Name of the new VM.  [default: the original name, if unused]")
@option("--pool", help="Pool for the new VM's disks.  [default: the original pool]")
@option("--start", is_flag=True, help="Start the VM after restoring it.")
@option("--in-place", is_flag=True, help="Overwrite the disks of the existing, stopped VM, and keep its settings.")
@option("--disk", default="", help="With --in-place: overwrite only this disk.")
@TRUST_DISK
@no_undo_option
@option("--dry-run", is_flag=True, help="Only show the plan.")
@option("--yes", is_flag=True, help="With --in-place: do not ask for confirmation.")
@_ALLOW_DAMAGED
@RESTORE_KEY
@CREDENTIALS
@cluster_command
def restore_vm(
    settings: Settings, *, new_name: str | None, pool: str | None, start: bool, in_place: bool, disk: str, **given: Any
) -> int:
    """Restore BACKUP, or the newest verified backup, as a new VM. Only --in-place overwrites a VM.

    The VM gets the backed-up settings, volumes, security groups and cloud-init instance ID. Under its original name it
    also keeps its MAC addresses, and its IP address if that is still free. It stays in its project, unless --as names
    another as NAME@PROJECT.
    """
    from plasmacloud.backup.services.restore_plan import RestoreRequest

    if in_place and (new_name or pool):
        raise click.UsageError("--in-place cannot be combined with --as or --pool")
    if disk and not in_place:
        raise click.UsageError("--disk needs --in-place; to add a copy of a disk, use attach-disk")
    request = RestoreRequest(
        name=new_name or "",
        pool=pool or "",
        start=start,
        in_place=in_place,
        disk=disk,
        trust_disk=given.pop("trust_disk"),
        no_undo=given.pop("no_undo"),
    )
    return _restore(settings, request=request, **given)


@click.command(epilog=examples("plasma backup attach-disk /mnt/nas/plasma db1 --disk data --to rescue"))
@click.argument("place")
@click.argument("vm")
@click.argument("name", required=False, metavar="[BACKUP]")
@option("--disk", default="root", help="The disk of the backup.")
@option("--to", "target", required=True, metavar="VM", help="The VM that gets the disk.")
@option("--name", "disk_name", default="restored", help="The name of the new disk.")
@_ALLOW_DAMAGED
@RESTORE_KEY
@CREDENTIALS
@cluster_command
def attach_disk(settings: Settings, *, disk: str, target: str, disk_name: str, **given: Any) -> int:
    """Add a copy of one disk of BACKUP, or of the newest verified backup, to a VM, to fetch single files from it."""
    from plasmacloud.backup.services.restore_plan import RestoreRequest
    from plasmacloud.identity.projects import project_of, relative_name

    name = relative_name(target, project_of(given["vm"]))
    request = RestoreRequest(name=name, disk=disk or "root", disk_name=disk_name)
    return _restore(settings, request=request, **given)


def _restore(
    settings: Settings,
    place: str,
    vm: str,
    name: str | None,
    request: "RestoreRequest",
    *,
    allow_damaged: bool,
    yes: bool = False,
    dry_run: bool = False,
    key_file: Path | None,
    unencrypted: bool,
    s3_credentials: Path | None,
) -> int:

    from msgspec.structs import replace

    from plasmacloud.backup.catalog.registry import Destination, Secrets
    from plasmacloud.backup.catalog.vm_backups import find_backups_at
    from plasmacloud.backup.services.restore_operation import Restore
    from plasmacloud.backup.services.restore_plan import LATEST

    home, lost = open_place(settings, place, s3_credentials), _LostRanges()
    key = key_for_restore(settings, home, key_file, unencrypted=unencrypted)
    destination = replace(Destination.of(place, place, None, s3_credentials), secrets=Secrets(key or b""))

    async def prepare(client: "Client") -> "tuple[Restore, RestorePlan]":
        history = await find_backups_at(client, home, destination, vm)
        restore = Restore(history, name or LATEST, request, *((lost, lost.lacks) if allow_damaged else (None, None)))
        if request.mode == "new-disk" or (request.mode == "new-vm" and "@" not in request.name):
            await _check_project(client, restore.chosen.backup, vm)
        return restore, await restore.plan(client)

    restore, plan = settings.run(prepare)
    show_plan(plan, settings.output, dry_run=dry_run)
    if dry_run:
        return ExitCode.OK
    if request.in_place and not yes:
        confirm_overwrite(plan, no_undo=request.no_undo)
    progress = functools.partial(throttled(print_progress), plan.target)

    def run(permanent: bool) -> None:
        job = restore.without_undo() if permanent else restore
        settings.run(lambda client: job.run(client, settings.tls, errors.say, progress))

    asking_if_permanent(run, permanent=request.no_undo)
    show_result(plan, started=request.start)
    return lost.exit_code


async def _check_project(client: "Client", backup: "Backup", vm: str) -> None:
    from plasmacloud.backup.inventory import project_created_ns
    from plasmacloud.identity.projects import project_of

    if not backup.is_of_project(await project_created_ns(client, project_of(vm))):
        raise ConfigError(
            f"{backup.name} is from another project named {project_of(vm)}, so it may belong to another team",
            hint="to give it to a project, use restore-vm with --as NAME@PROJECT",
        )
