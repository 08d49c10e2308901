"""`plasma vm move`: move a VM's disks to another pool."""

import time

import click

from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.cli.vm.progress import safe


@click.command(epilog=examples("plasma vm stop db1 && plasma vm move db1 --pool ceph && plasma vm start db1"))
@vm_argument
@click.option("--pool", required=True, metavar="NAME", help="The pool to move to.")
@project_command("vm")
def move(settings: CloudSettings, vm: str, pool: str) -> None:
    """Move all disks of a stopped VM to another pool. The VM must have no snapshots.

    The VM keeps its old disks until the new pool has stored and replicated their copies, so an interruption loses
    nothing. Repeat the command to resume the move, or end it with `plasma task cancel move/VM`.
    """
    began_s = time.monotonic()
    settings.run(lambda cloud: cloud.move(vm, pool, lambda text: errors.say(safe(text)), TransferProgress().tell))
    took_s = time.monotonic() - began_s
    if settings.output != "table":
        emit({"name": vm, "pool": pool, "seconds": round(took_s, 3)}, settings.output)
    else:
        click.echo(f"{vm} is in the pool {pool} after {format_duration(took_s)}")
