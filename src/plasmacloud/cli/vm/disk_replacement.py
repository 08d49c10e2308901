"""`plasma vm disk replace`: overwrite a disk with a repaired copy."""

import click

from plasmacloud.base.throttling import throttled
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.cli.vm.undo import asking_if_permanent, confirm_undoable, no_undo_option
from plasmacloud.identity.api_paths import at


@click.command(epilog=examples("plasma vm disk replace web1 root --from-vm rescue --from-disk restored"))
@vm_argument
@click.argument("name")
@click.option("--from-vm", required=True, metavar="VM", help="The VM that has the repaired disk.")
@click.option("--from-disk", required=True, metavar="NAME", help="That disk. It must be detached, or its VM stopped.")
@no_undo_option
@yes_option
@project_command("vm")
def replace(
    settings: CloudSettings, vm: str, name: str, from_vm: str, from_disk: str, no_undo: bool, yes: bool
) -> None:
    """Overwrite the disk NAME of a stopped VM with a copy of another disk. The first disk is called root.

    The disk keeps its size, and is untouched until all data has arrived. Its current state is kept for a day.
    """
    from plasmacloud.cli.common.cloud.transport import COPY_S
    from plasmacloud.vmc.api.disk_replacement_route import ReplacedDisk

    async def loss(_cloud: object) -> str:
        return f"the content of the disk {name} of {vm}"

    def request(permanent: bool) -> ReplacedDisk:
        body = {"from_vm": settings.qualify(from_vm, beside=vm), "from_disk": from_disk, "no_undo": permanent}
        progress = throttled(lambda done, total: errors.say(f"copied {format_size(done)} of {format_size(total)}"))
        path = at("vms", vm, "disks", name, "replace")
        return settings.call("POST", path, ReplacedDisk, body, within_s=COPY_S, progress=progress)

    confirm_undoable(settings, loss, permanent=no_undo, yes=yes)
    done = asking_if_permanent(request, permanent=no_undo)
    for remark in done.remarks:
        errors.say(safe(remark))
    print_result(done, settings.output, f"{vm}: replaced the disk {name}; start the VM with `plasma vm start {vm}`")
