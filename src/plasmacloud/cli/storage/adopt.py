"""`plasma pool adopt`: bring back VMs that a restored store does not know."""

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, print_result, safe, table


@click.command(epilog=examples("plasma pool adopt", "plasma pool adopt web-3fa81c07 --as web2"))
@click.argument("disk", required=False)
@click.option("--as", "name", default="", metavar="NAME", help="The VM's name, if its last name is taken.")
@cloud_command
def adopt(settings: CloudSettings, disk: str | None, name: str) -> None:
    """Recreate the VM of a DISK that the store does not know.

    After a restore of the store, these are the disks of the VMs that were created after its backup. Without DISK, they
    are listed. An adopted VM is stopped, and has its last settings, cloud-init data and security groups.
    """
    from plasmacloud.vmc.service.requests.pool_requests import AdoptionRequest, OrphanedDisk

    if disk:
        adopted = settings.call("POST", "/v1/orphaned-disks/adopt", OrphanedDisk, AdoptionRequest(disk=disk, name=name))
        for warning in adopted.warnings:
            click.echo(safe(warning), err=True)
        text = f"adopted {adopted.vm}; start it with `plasma vm start {adopted.vm}`"
        print_result(adopted, settings.output, text)
        return
    if name:
        raise click.UsageError("--as needs a DISK")
    orphans = settings.call("GET", "/v1/orphaned-disks", list[OrphanedDisk])
    if settings.output != "table":
        emit(orphans, settings.output)
    elif orphans:
        rows = [(it.disk, it.vm, it.pool, format_size(it.size_bytes), ", ".join(it.servers)) for it in orphans]
        table(["DISK", "VM", "POOL", "SIZE", "SERVERS"], [list(map(safe, row)) for row in rows])
    else:
        click.echo("no online storage server has a disk to adopt")
