"""Restores disks into an existing VM: in place of its own disks, or as a further disk. Both raise `PlasmaError`."""

import contextlib
from collections.abc import Callable
from typing import Final

from plasmacloud.backup.services.differences import find_differences
from plasmacloud.backup.services.first_start import await_start
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.backup.services.vms import SavedVm
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.base.errors import ConfigError
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import Snapshot, snapshot_image
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.snapshots.operations import read_spec, volume_named
from plasmacloud.vmc.service.snapshots.rollback import await_rollback, check_volumes, request_rollback
from plasmacloud.vmc.service.snapshots.undo import check_undo
from plasmacloud.vmc.service.vm_devices import add_disk
from plasmacloud.vmc.service.vms.errors import NO_UNDO, check_writable, refuse_if_protected
from plasmacloud.vmc.storage.shared.images.protocol import NoSpace
from plasmacloud.vmc.tasks.goals import follow_live_restore

_STALLED_S: Final = 600.0


async def restore_in_place(
    upload: VolumeUpload,
    vm: str,
    say: Callable[[str], None],
    *,
    start: bool,
    disk: str = "",
    verify: bool = True,
    undo: bool = True,
    live: LiveSource | None = None,
) -> None:
    """Overwrite a stopped VM's disks, or one. Unless that is ``live``, all their data is read and checked first.

    With ``undo``, their last state is kept in a snapshot that expires.
    """
    client, saved = upload.client, SavedVm.of(upload.reader.manifest).spec
    spec, _ = await read_spec(client, vm)
    if spec.uuid != saved.uuid and spec.instance_id != (saved.instance_id or saved.uuid):
        raise ConfigError(f"the backup is of an earlier VM that was also named {vm}", hint="restore it with --as NAME")
    refuse_if_protected(spec)
    check_writable(spec)
    if spec.running:
        raise vm_service.VmRuns(f"{vm} has not been stopped", hint=f"run: plasma vm stop {vm}")
    volumes = [volume_named(upload.sizes, disk, "the backup")] if disk else list(upload.sizes)
    sizes = {volume: upload.sizes[volume] for volume in volumes}
    planned = Snapshot(id="", name="in the backup", uuid="", disk="", pool="", taker="", sizes=sizes)
    check_volumes(spec, planned, (await find_copies(client, spec))[1])
    if undo:
        await check_undo(client, spec, NO_UNDO)
    async with recording(client, "restore", vm, uuid=spec.uuid) as task:
        upload.report_to(task)
        task.result, say = f"restored {f'the disk {disk}' if disk else 'its disks'} in place", task.tee(say)
        if live is not None:
            task.result = "began a live restore in place"
            requested = await live.overwrite(
                spec, upload.reader.manifest, volumes, upload.tls, undo=undo, verify=verify
            )
        else:
            differences = await find_differences(client, upload.tls, spec, upload.reader, volumes, verify, say)
            uploaded = upload.as_snapshot_of(spec, {volume: volume for volume in volumes}, differences)
            async with contextlib.AsyncExitStack() as stack:
                try:
                    snapshot = await stack.enter_async_context(uploaded)
                except NoSpace as error:
                    error.hint = f"nothing was overwritten; free some space, or purge {vm} and restore it as a new VM"
                    raise
                requested = await request_rollback(
                    client, vm, snapshot.name, upload.tls, start=start, undo=undo, say=say
                )
        follow_live_restore(task, requested)
        for kept in sorted(disks_of(spec).keys() - upload.sizes.keys()):
            say(f"the disk {kept} is not in the backup, and keeps its data")
        await await_rollback(client, requested, _STALLED_S, say)
        if start:
            await await_start(client, requested, say)


async def attach_disk(upload: VolumeUpload, disk: str, vm: str, name: str, say: Callable[[str], None]) -> None:
    """Add a copy of the backup's ``disk`` to ``vm``, as the disk ``name``."""
    client, volume = upload.client, volume_named(upload.sizes, disk, "the backup")
    spec, _ = await read_spec(client, vm)
    if name in disks_of(spec):
        raise ConfigError(f"{vm} already has a disk {name!r}", hint="choose another name for the new disk")
    blank = Configuration(disks={**disks_of(spec), name: WantedDisk(size_bytes=upload.sizes[volume])})
    await vm_service.change(client, vm, configuration=blank, dry_run=True)  # Refuse before the upload.
    async with recording(client, "restore", vm, uuid=spec.uuid) as task:
        upload.report_to(task)
        task.result = f"added the disk {name} from a backup"
        async with upload.as_snapshot_of(spec, {name: volume}) as snapshot:
            wanted = WantedDisk(size_bytes=upload.sizes[volume], image=snapshot_image(snapshot.id, name))
            await add_disk(client, vm, name, wanted, say)
