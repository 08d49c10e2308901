"""`plasma vm move`: move a VM's disks to another pool."""

import time
from typing import Any

import click

from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.identity.api_paths import at


@click.command(epilog=examples("plasma vm stop db1 && plasma vm move db1 --pool ceph && plasma vm start db1"))
@vm_argument
@click.option("--pool", required=True, metavar="NAME", help="The pool to move to.")
@project_command("vm")
def move(settings: CloudSettings, vm: str, pool: str) -> None:
    """Move all disks of a stopped VM to another pool. The VM must have no snapshots.

    The VM keeps its old disks until the new pool has stored and replicated their copies, so an interruption loses
    nothing. Repeat the command to resume the move, or end it with `plasma task cancel move/VM`.
    """
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.cli.common.cloud.transport import COPY_S
    from plasmacloud.vmc.service.requests.vm_requests import VmChange

    keep_large_buffers()
    began_s = time.monotonic()
    observers: dict[str, Any] = {"progress": TransferProgress().tell, "say": lambda text: errors.say(safe(text))}
    moved = settings.call("POST", at("vms", vm, "move"), VmChange, query={"pool": pool}, within_s=COPY_S, **observers)
    for warning in moved.warnings:
        errors.say(safe(warning))
    took_s = time.monotonic() - began_s
    text = f"{vm} is in the pool {pool} after {format_duration(took_s)}"
    print_result({"name": vm, "pool": pool, "seconds": round(took_s, 3)}, settings.output, text)
