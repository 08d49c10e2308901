"""`plasma vm backup`: list, take and restore the backups of one VM, in the destination that the API servers have."""

import time
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.vm.progress import safe

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection

_vm_argument = click.argument("vm", shell_complete=completion.vms)


@click.group(cls=LazyGroup, epilog=examples("plasma vm backup create web1", "plasma vm backup list web1"))
def backup() -> None:
    """Back up a VM to the cluster's backup destination, and restore its backups.

    An API server does the work, so these commands need a login or a cluster machine. `plasma backup` works with any
    destination that this machine can reach.
    """


@backup.command("list", epilog=examples("plasma vm backup list web1"))
@_vm_argument
@project_command("vm")
def list_backups(settings: CloudSettings, vm: str) -> None:
    """List a VM's backups, newest first. The VM need not exist any more."""
    found = _call(settings, "GET", vm)
    if settings.output != "table":
        emit(found, settings.output)
        return
    rows = [
        [
            safe(each["name"]),
            f"{datetime.fromtimestamp(each['taken_ns'] / 1e9).astimezone():%Y-%m-%d %H:%M:%S}",
            format_size(each["size_bytes"]),
            _verification(each),
        ]
        for each in found
    ]
    table(["BACKUP", "TAKEN", "SIZE", "TEST RESTORE"], rows)


@backup.command(epilog=examples("plasma vm backup create web1"))
@_vm_argument
@project_command("vm")
def create(settings: CloudSettings, vm: str) -> int:
    """Back up a VM while it keeps running, and verify the backup by a test restore.

    The exit code is 7 if the backup cannot be restored. Ctrl-C ends the command but not the backup.
    """
    from plasmacloud.base.errors import ExitCode

    began_s = time.monotonic()
    made = _call(settings, "POST", vm)
    if settings.output != "table":
        emit(made, settings.output)
    else:
        took = format_duration(time.monotonic() - began_s)
        click.echo(
            f"{vm}: {safe(made['name'])}, {format_size(made['size_bytes'])}, {_verification(made)}, after {took}"
        )
    return ExitCode.OK if made["verified"] else ExitCode.STORAGE


@backup.command(epilog=examples("plasma vm backup restore web1 vm-20261223T060000Z --as web1-of-monday --start"))
@_vm_argument
@click.argument("name", metavar="BACKUP")
@click.option("--as", "new_name", default="", metavar="NAME", help="Name of the new VM.  [default: the original name]")
@click.option("--pool", default="", help="Pool for the new VM's disks.  [default: the original pool]")
@click.option("--start", is_flag=True, help="Start the VM after restoring it.")
@project_command("vm")
def restore(settings: CloudSettings, vm: str, name: str, new_name: str, pool: str, start: bool) -> None:
    """Restore BACKUP as a new VM in the same project. An existing VM is never overwritten."""
    made = _call(settings, "POST", vm, name, "restore", body={"name": new_name, "pool": pool, "start": start})
    if settings.output != "table":
        emit(made, settings.output)
        return
    for remark in made["remarks"]:
        errors.say(remark)
    click.echo(f"restored {safe(made['name'])} from {name}")
    if commands := "; ".join(f"plasma image delete {image}" for image in made["temporary_images"]):
        errors.say(f"after the VM's first start, remove its temporary images with: {commands}")


def _call(settings: CloudSettings, method: str, vm: str, *below: str, body: object = None) -> Any:
    from plasmacloud.cli.common.cloud.api_connection import COPY_S
    from plasmacloud.iam.client.session import at

    async def work(api: "ApiConnection") -> object:
        return await api.call(method, at("vms", vm, "backups", *below), object, body, within_s=COPY_S)

    return settings.run_api(work, hint="run `plasma login` or pass --api; or use `plasma backup` with a destination")


def _verification(backup: dict[str, Any]) -> str:
    return (
        "verified"
        if backup["verified"]
        else safe(f"failed: {backup['problem']}")
        if backup["problem"]
        else "not verified"
    )
