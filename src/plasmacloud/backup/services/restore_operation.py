"""The restore of a VM's backup, as the API, the console and all commands perform it."""

import copy
import functools
from collections.abc import Callable
from typing import Self

import msgspec

from plasmacloud.backup.catalog.vm_backups import VmBackups
from plasmacloud.backup.holds import holding
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.second_reads import confirm_unreadable
from plasmacloud.backup.services.disk_restore import attach_disk, restore_in_place
from plasmacloud.backup.services.first_start import await_start
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.backup.services.restore_plan import (
    LATEST,
    RESTORED,
    RestorePlan,
    RestoreRequest,
    choose_backup,
    make_plan,
    skipped_backups,
    unused_disk_name,
)
from plasmacloud.backup.services.vm_restore import VmRestore
from plasmacloud.backup.services.vm_secrets import Lacking, open_vm_secrets
from plasmacloud.backup.services.volume_upload import Lost, VolumeUpload
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import TPM_VOLUME
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.snapshots.operations import read_spec, volume_named
from plasmacloud.vmc.service.snapshots.rollback import check_volumes
from plasmacloud.vmc.service.vms import VmError, change, check_name, read_inventory


class Restore:
    """The restore of the backup ``name``. The caller authorizes it. All methods raise `PlasmaError`."""

    def __init__(
        self, history: VmBackups, name: str, request: RestoreRequest, lost: Lost = None, lacking: Lacking = None
    ) -> None:
        self._history, self._request, self._lost, self._lacking = history, request, lost, lacking
        self.chosen = chosen = choose_backup(history, name, request, partial=lost is not None)
        if chosen.home is None:
            raise StorageError(
                f"{chosen.backup.name} at {chosen.destination.label} cannot be read: {chosen.error}",
                hint="repair this machine's access, or name a backup at another destination",
            )
        self._source = chosen.home.below(chosen.folder), chosen.backup, chosen.destination.read_key()
        self._skipped = list(skipped_backups(history, chosen)) if name == LATEST else []

    def without_undo(self) -> Self:
        """Return this restore for a user who has agreed to lose the overwritten data permanently."""
        job = copy.copy(self)
        job._request = msgspec.structs.replace(self._request, no_undo=True)
        return job

    async def plan(self, client: Client) -> RestorePlan:
        """Return what `run` does. The disks are those of the manifest, which the key authenticates."""
        if self._request.mode == "new-disk" and self._request.disk_name == RESTORED:
            spec, _ = await read_spec(client, self._request.target(self._history.vm))
            name = unused_disk_name({volume.name for volume in spec.volumes})
            self._request = msgspec.structs.replace(self._request, disk_name=name)
        volumes: tuple[str, ...] = (ROOT,)
        if self.chosen.backup.layout or self._request.mode != "new-vm":
            async with open_chunks(*self._source, self.chosen.folder) as reader:
                volumes = reader.manifest.volumes
        plan = make_plan(self._history, self.chosen, self._request, volumes)
        return msgspec.structs.replace(plan, summary=[*self._skipped, *plan.summary])

    async def obstacle(self, client: Client) -> str:
        """Return why the name or a disk's size would make `run` fail now, or an empty string."""
        request, vms = self._request, (await read_inventory(client)).vms
        target = request.target(self._history.vm)
        spec = vms[target].spec if target in vms else None
        try:
            if request.mode == "new-vm":
                return f"VM {target} already exists" if check_name(target) in vms else ""
            if spec is None:
                return f"there is no VM {target}"
            async with open_chunks(*self._source, self.chosen.folder) as reader:
                await open_vm_secrets(client, reader, [request.disk or TPM_VOLUME], self._lacking)
                sizes = {volume: file.size_bytes for volume, file in reader.manifest.files.items()}
            if request.disk:
                volume = volume_named(sizes, request.disk, "the backup")
                sizes = {volume: sizes[volume]}
            if request.in_place:
                planned = Snapshot(id="", name="in the backup", uuid="", disk="", pool="", taker="", sizes=sizes)
                check_volumes(spec, planned, (await find_copies(client, spec))[1])
            elif request.disk_name in disks_of(spec):
                return f"{target} already has a disk {request.disk_name!r}"
            else:
                disks = disks_of(spec) | {request.disk_name: WantedDisk(size_bytes=sum(sizes.values()))}
                await change(client, target, configuration=Configuration(disks=disks), dry_run=True)
        except (ConfigError, VmError) as error:
            return str(error)
        return ""

    async def run(
        self,
        client: Client,
        tls: TlsFiles | None,
        say: Callable[[str], None],
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        request, vm = self._request, self._history.vm
        target, start = request.target(vm), request.start or request.live
        live = LiveSource(client, self.chosen.backup, self.chosen.destination.label, say) if request.live else None
        asking = functools.partial(confirm_unreadable, client, self.chosen.destination.place, self.chosen.folder)
        confirm = None if self._lost is None else asking
        if request.mode == "new-vm":
            job = VmRestore(
                client,
                tls,
                say,
                progress,
                pool=request.pool or None,
                lost=self._lost,
                lacking=self._lacking,
                known_as=vm,
                confirm_unreadable=confirm,
                live=live,
            )
            spec = await job.run(*self._source, self.chosen.taken_as, target, start=start)
            if start:
                await await_start(client, spec, say)
            return
        async with (
            holding(client, *self._source[:2], f"restore of {target} {request.disk}".strip(), resumable=True),
            open_chunks(*self._source, self.chosen.folder) as reader,
        ):
            await open_vm_secrets(client, reader, [request.disk or TPM_VOLUME], self._lacking)
            reader.confirm_unreadable = confirm
            upload = VolumeUpload(client, reader, tls, progress, self._lost)
            if request.in_place:
                await restore_in_place(
                    upload,
                    target,
                    say,
                    start=start,
                    disk=request.disk,
                    verify=not request.trust_disk,
                    undo=not request.no_undo,
                    live=live,
                )
            else:
                await attach_disk(upload, request.disk, target, request.disk_name, say)
