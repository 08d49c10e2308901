"""`plasma backup restore-vm` and `attach-disk`: restore a VM, or its disks."""

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.backup.options import CREDENTIALS, KEY, Progress
from plasmacloud.cli.backup.restore import find_backup
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.backup.records import Backup

_FIRST_START_S = 120.0


_ALLOW_DAMAGED = click.option(
    "--allow-damaged", is_flag=True, help="Restore damaged data as zeros, list it, and exit with 7."
)


class _LostRanges:
    """Prints the ranges that are restored as zeros."""

    def __init__(self) -> None:
        self.exit_code = ExitCode.OK

    def __call__(self, volume: str, span: tuple[int, int]) -> None:
        self.exit_code = ExitCode.STORAGE
        click.echo(f"NOT restored: {span[1]} bytes at offset {span[0]} of the disk {volume or 'root'}")


@click.command(epilog=examples("plasma backup restore-vm /mnt/nas/plasma web1 --as web1-of-monday --start"))
@click.argument("place")
@click.argument("vm")
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--as", "new_name", metavar="NAME", help="Name of the new VM.  [default: the original name, if unused]")
@click.option("--pool", help="Pool for the new VM's disks.  [default: the original pool]")
@click.option("--start", is_flag=True, help="Start the VM after restoring it.")
@click.option(
    "--in-place", is_flag=True, help="Overwrite the disks of the existing, stopped VM, and keep its settings."
)
@click.option("--yes", is_flag=True, help="With --in-place: do not ask for confirmation.")
@_ALLOW_DAMAGED
@KEY
@CREDENTIALS
@cluster_command
def restore_vm(
    settings: Settings,
    place: str,
    vm: str,
    name: str | None,
    *,
    new_name: str | None,
    pool: str | None,
    start: bool,
    in_place: bool,
    yes: bool,
    allow_damaged: bool,
    **files: Path | None,
) -> int:
    """Restore BACKUP, or the newest verified backup, as a new VM. Only --in-place overwrites a VM.

    The VM gets the backed-up settings, volumes, security groups and cloud-init instance ID. Under its original name it
    also keeps its MAC addresses, and its IP address if that is still free. It stays in its project, unless --as names
    another as NAME@PROJECT.
    """
    from plasmacloud.common.authorization.projects import project_of, qualify
    from plasmacloud.operations.backup.reading import open_chunks
    from plasmacloud.operations.backup.services.disk_restore import restore_in_place
    from plasmacloud.operations.backup.services.old_formats import restore_images_of
    from plasmacloud.operations.backup.services.vm_restore import VmRestore, finish_restore
    from plasmacloud.operations.backup.services.volume_upload import VolumeUpload
    from plasmacloud.vmc.service.vms import check_name

    if in_place and (new_name or pool):
        raise click.UsageError("--in-place cannot be combined with --as or --pool")
    _, chosen, _ = found = find_backup(settings, place, f"vms/{check_name(vm)}", name, damaged=allow_damaged, **files)
    wanted = check_name(qualify(new_name or "", project_of(vm)) or vm)
    progress, lost = functools.partial(Progress(), wanted), _LostRanges()
    if in_place and not yes:
        confirm(f"Everything written to {vm} since {chosen.name} will be lost. Continue?")

    async def overwrite(client: "Client") -> None:
        async with open_chunks(*found, f"vms/{vm}") as reader:
            upload = VolumeUpload(client, reader, settings.tls, progress, lost if allow_damaged else None)
            await restore_in_place(upload, vm, errors.say, start=start)
        click.echo(f"restored the disks of {vm} from {chosen.name}")

    async def create(client: "Client") -> None:
        if "@" not in (new_name or ""):
            await _check_project(client, chosen, vm)
        errors.say(f"reading {chosen.name}")
        job = VmRestore(client, settings.tls, errors.say, progress, pool=pool, lost=lost if allow_damaged else None)
        spec = await job.run(*found, vm, wanted, start=start)
        next_step = "" if start else f"; start it with: plasma vm start {wanted}"
        click.echo(f"restored {wanted} from {chosen.name}{next_step}")
        if not await finish_restore(client, spec, settings.tls, _FIRST_START_S) and restore_images_of(spec):
            commands = "; ".join(f"plasma image delete {image}" for image in restore_images_of(spec))
            errors.say(f"after the VM's first start, remove its temporary images with: {commands}")

    settings.run(overwrite if in_place else create)
    return lost.exit_code


@click.command(epilog=examples("plasma backup attach-disk /mnt/nas/plasma db1 --disk data --to rescue"))
@click.argument("place")
@click.argument("vm")
@click.argument("name", required=False, metavar="[BACKUP]")
@click.option("--disk", default="root", show_default=True, help="The disk of the backup.")
@click.option("--to", "target", required=True, metavar="VM", help="The VM that gets the disk.")
@click.option("--name", "disk_name", default="restored", show_default=True, help="The name of the new disk.")
@_ALLOW_DAMAGED
@KEY
@CREDENTIALS
@cluster_command
def attach_disk(
    settings: Settings,
    place: str,
    vm: str,
    name: str | None,
    *,
    disk: str,
    target: str,
    disk_name: str,
    allow_damaged: bool,
    **files: Path | None,
) -> int:
    """Add a copy of one disk of BACKUP, or of the newest verified backup, to a VM, to fetch single files from it."""
    from plasmacloud.operations.backup.reading import open_chunks
    from plasmacloud.operations.backup.services import disk_restore
    from plasmacloud.operations.backup.services.volume_upload import VolumeUpload
    from plasmacloud.vmc.service.vms import check_name

    _, chosen, _ = found = find_backup(settings, place, f"vms/{check_name(vm)}", name, damaged=allow_damaged, **files)
    progress, lost = functools.partial(Progress(), target), _LostRanges()

    async def work(client: "Client") -> None:
        await _check_project(client, chosen, vm)
        async with open_chunks(*found, f"vms/{vm}") as reader:
            upload = VolumeUpload(client, reader, settings.tls, progress, lost if allow_damaged else None)
            await disk_restore.attach_disk(upload, disk, target, disk_name, errors.say)

    settings.run(work)
    click.echo(f"added the disk {disk_name} to {target} from {chosen.name}")
    errors.say(f"it is ready when `plasma vm disk list {target}` shows it as attached")
    return lost.exit_code


async def _check_project(client: "Client", backup: "Backup", vm: str) -> None:
    from plasmacloud.common.authorization.projects import project_of
    from plasmacloud.operations.backup.inventory import project_created_ns

    if not backup.is_of_project(await project_created_ns(client, project_of(vm))):
        raise ConfigError(
            f"{backup.name} is from another project named {project_of(vm)}, so it may belong to another team",
            hint="to give it to a project, use restore-vm with --as NAME@PROJECT",
        )
