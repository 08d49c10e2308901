"""`plasma vm clone` and `plasma vm export-disk`: copy a VM to another VM, or one of its disks to a file."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.storage.bad_blocks import check_exported, incomplete_copy
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.cli.vm.progress import follow_start

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud

_FORMATS: Final = {"qcow2": "qcow2", "raw": "raw", "vmdk": "vmdk", "vhdx": "vhdx", "vdi": "vdi", "vhd": "vpc"}
"""QEMU's name of each format."""

_snapshot_option = option(
    "--snapshot", default="", metavar="NAME", help="Copy this snapshot instead of the current state."
)


@click.command(epilog=examples("plasma vm clone web1 web2", "plasma vm clone db1 db-test --snapshot before-upgrade"))
@vm_argument
@click.argument("name")
@_snapshot_option
@option("--start/--stopped", default=False, help="Start the clone, although it may have the addresses of the original.")
@option("--wait/--no-wait", default=True, help="With --start, wait until the clone runs.")
@duration_option("--within", default="30m", help="How long to wait.")
@project_command("vm")
def clone(settings: CloudSettings, vm: str, name: str, snapshot: str, start: bool, wait: bool, within: float) -> None:
    """Create a VM called NAME as a copy of VM, which may keep running. The clone is stopped.

    The clone has the same settings and data, but its own MAC addresses and cloud-init instance ID. It does not depend
    on the original or on the snapshot, and has no snapshots of its own. Bad blocks are listed, and the exit code is
    then 7.
    """
    from plasmacloud.vmc.model.bad_blocks import INCOMPLETE_CLONE

    name, warnings = settings.qualify(name, beside=vm), list[str]()

    def warn(message: str) -> None:
        warnings.append(message)
        errors.say(message)

    async def work(cloud: "Cloud") -> str | None:
        ordered = await cloud.clone(vm, name, snapshot, warn, TransferProgress().tell, running=start)
        return await follow_start(cloud, name, ordered, within) if start and wait else None

    began_s = time.monotonic()
    host = settings.run(work)
    took_s, state = time.monotonic() - began_s, "running" if host else "requested" if start else "stopped"
    text = f"{name} is {state}{f' on {host}' if host else ''} after {format_duration(took_s)}"
    print_result({"name": name, "state": state, "host": host, "seconds": round(took_s, 3)}, settings.output, text)
    if any(INCOMPLETE_CLONE in each for each in warnings):
        raise incomplete_copy(name, vm)


@click.command(
    "export-disk",
    epilog=examples(
        "plasma vm export-disk web1 web1.qcow2", "plasma vm export-disk db1 data.vmdk --disk data --snapshot clean"
    ),
)
@vm_argument
@click.argument("file", type=FILE)
@option("--disk", default="root", metavar="NAME", help="The disk to export.")
@_snapshot_option
@option("--format", "kind", type=click.Choice(list(_FORMATS)), help="Default: by the suffix of FILE.")
@option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@project_command("vm")
def export_disk(
    settings: CloudSettings, vm: str, file: Path, disk: str, snapshot: str, kind: str | None, force: bool
) -> None:
    """Write a disk of a VM to FILE on this machine, as of one moment. The VM may keep running.

    Formats other than raw need qemu-img, and space for a temporary raw copy beside FILE. Ctrl-C leaves no file.
    Bad blocks are written as zeros and listed, and the exit code is then 7.
    """
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.vmc.service.snapshots.copies import export_volume

    keep_large_buffers()
    file, suffix = file.expanduser(), file.suffix.lower().removeprefix(".")
    kind = kind or ("raw" if suffix == "img" else suffix)
    if kind not in _FORMATS:
        raise click.UsageError(f"the name {file} does not tell the format; pass --format")
    if file.exists() and not file.is_file():
        raise ConfigError(f"{file} is not a regular file")
    if file.exists() and not force:
        raise ConfigError(f"{file} already exists", hint="pass --force to overwrite it")

    async def work(cloud: "Cloud") -> tuple[int, list[tuple[int, int]], bool]:
        async with cloud.open_disk(vm, snapshot, disk) as (volumes, volume):
            await export_volume(volumes, volume, file, _FORMATS[kind], TransferProgress().tell)
            return volumes.sizes[volume], volumes.bad_ranges.get(volume, []), volume in volumes.unverified

    began_s = time.monotonic()
    size_bytes, bad, is_unverified = settings.run(work)
    text = f"{file}: {kind}, a disk of {format_size(size_bytes)}, after {format_duration(time.monotonic() - began_s)}"
    result = {"vm": vm, "disk": disk, "file": str(file), "format": kind, "size_bytes": size_bytes}
    result["unverified"] = is_unverified
    print_result({**result, "bad_ranges": bad} if bad else result, settings.output, text)
    check_exported(file, bad, is_unverified=is_unverified)
