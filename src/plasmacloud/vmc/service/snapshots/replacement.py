"""Replaces the content of a VM's disk by that of another disk, such as a copy that was repaired in another VM.

As in a restore in place, the data is uploaded as a snapshot, and the disk is untouched until it is rolled back to that.
"""

import contextlib
from collections.abc import Callable
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import find_copies, refuse_during_rollback
from plasmacloud.vmc.service.snapshots.copies import open_volume
from plasmacloud.vmc.service.snapshots.operations import Progress, no_progress, read_spec, volume_named
from plasmacloud.vmc.service.snapshots.rollback import await_rollback, is_stopped, request_rollback
from plasmacloud.vmc.service.snapshots.undo import check_undo
from plasmacloud.vmc.service.snapshots.upload import as_temporary_snapshot, content_of_disk
from plasmacloud.vmc.service.vms.errors import NO_UNDO, check_writable, refuse_if_protected

_STALLED_S: Final = 600.0


async def replace_disk(
    client: Client,
    vm: str,
    disk: str,
    source_vm: str,
    source_disk: str,
    tls: TlsFiles | None,
    *,
    undo: bool = True,
    say: Callable[[str], None] = lambda _: None,
    progress: Progress = no_progress,
) -> None:
    """Overwrite a disk of a stopped VM, which keeps its size and its settings. Raises `PlasmaError`."""
    spec, _ = await read_spec(client, vm)
    refuse_if_protected(spec)
    check_writable(spec)
    if spec.running:
        raise vms.VmRuns(f"{vm} has not been stopped", hint=f"run: plasma vm stop {vm}")
    if (vm, disk) == (source_vm, source_disk):
        raise vms.VmError("a disk cannot replace itself")
    volume, size_bytes = await _find_disk(client, spec, disk)
    await refuse_during_rollback(client, spec)
    source, _ = await read_spec(client, source_vm)
    if (source_bytes := (await _find_disk(client, source, source_disk))[1]) > size_bytes:
        problem = f"the disk {source_disk} of {source_vm} has {format_size(source_bytes)}, which is more than {disk}"
        raise vms.VmError(problem, hint=f"run: plasma vm disk grow {vm} {disk} {source_bytes}")
    if (source_disk == ROOT_DISK or disks_of(source)[source_disk].attached) and not await is_stopped(client, source_vm):
        problem = f"{source_vm} is using its disk {source_disk}, so the copy might lack the guest's latest changes"
        raise vms.VmRuns(problem, hint=f"unmount and detach that disk, or run: plasma vm stop {source_vm}")
    if undo:
        await check_undo(client, spec, NO_UNDO)
    async with recording(client, "restore", vm, uuid=spec.uuid) as task:
        task.result, say = f"replaced the disk {disk}", task.tee(say)
        async with contextlib.AsyncExitStack() as stack:
            purpose = "temporary, for the replacement of a disk"
            async with (
                open_volume(client, source_vm, tls, disk=source_disk) as (volumes, saved),
                content_of_disk(volumes, {volume: saved}, "restore", purpose, task.tee_bytes(progress)) as content,
            ):
                snapshot = await stack.enter_async_context(as_temporary_snapshot(client, spec, tls, content))
            # This request would supersede a rollback, which would leave the other disks half overwritten.
            await refuse_during_rollback(client, (await read_spec(client, vm))[0])
            requested = await request_rollback(client, vm, snapshot.name, tls, undo=undo, say=say)
        with after_commit():
            await await_rollback(client, requested, _STALLED_S, say)


async def _find_disk(client: Client, spec: VmSpec, disk: str) -> tuple[str, int]:
    """Return a disk's volume and size. CDs and the firmware's state are not disks."""
    sizes = (await find_copies(client, spec))[1].sizes
    sizes = {name: size for name, size in sizes.items() if not name or name in disks_of(spec)}
    return (volume := volume_named(sizes, disk, spec.name)), sizes[volume]
