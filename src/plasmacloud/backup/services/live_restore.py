"""Requests live restores. One write to the VM's spec does that; the pool and the `feeder` do the rest."""

import time
from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.holds import Hold, hold_id
from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.vms import checkpoint_of
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.client import Client, Txn
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING, LiveRestore, parse_live_restore
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import next_rollback
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.pool_capacity import PoolFull
from plasmacloud.vmc.service.snapshots.rollback import request_live_restore
from plasmacloud.vmc.service.snapshots.upload import created_from
from plasmacloud.vmc.service.vms import read_allocator
from plasmacloud.vmc.storage.shared.disks.placement import Placement


def hold_for_disk(backup: Backup, disk: str, vm: str = "") -> Txn:
    """Return the transaction that holds a backup for as long as a disk depends on a live restore."""
    return Hold(holder=f"live restore of {disk}", restored_vm=vm, restored_disk=disk).stored_for(backup)


class LiveSource:
    """A backup at the cluster's ``destination`` from which a VM is restored live. Methods raise `PlasmaError`."""

    def __init__(
        self, client: Client, backup: Backup, destination: str, say: Callable[[str], None] = lambda _: None
    ) -> None:
        self._client, self._backup, self._destination, self._say = client, backup, destination, say

    async def _prepare(
        self, spec: VmSpec, manifest: Manifest, volumes: Iterable[str], checkpoint: str = ""
    ) -> tuple[LiveRestore, Txn]:
        """Return the source for the VM's rollback, and the transaction that must be committed together with it."""
        servers = (await read_allocator(self._client, spec.project)).placement.places.active(spec.pool)
        if any(server.backend for server in servers.values()):
            problem = f"the pool {spec.pool!r} keeps its disks in Ceph, which cannot restore them live"
            raise ConfigError(problem, hint="restore without --live, or into a built-in pool")
        offers = [msgspec.json.decode(each.value) for each in await self._client.get(DESTINATIONS, prefix=True)]
        if not (feeders := sum(self._destination in (name or "default" for name in offer) for offer in offers)):
            problem = f"no backup scheduler can read the destination {self._destination!r}, as a live restore needs"
            raise ConfigError(problem, hint="see `plasma backup destination list`, or restore without --live")
        if manifest.bad_ranges:
            raise ConfigError(f"the backup is incomplete: {manifest.incomplete}", hint="choose an earlier backup")
        if feeders == 1:
            self._say("warning: only one machine can read the destination, so the restore waits whenever it is down")
        taken_as = manifest.source.removeprefix("vms/")
        source = LiveRestore(hold_id(self._backup), taken_as, checkpoint, tuple(volumes), self._destination)
        return source, hold_for_disk(self._backup, spec.disk, spec.name)

    async def for_new_vm(self, spec: VmSpec, manifest: Manifest) -> tuple[VmSpec, Txn]:
        """Return ``spec`` with blank volumes and the request, and the transaction to commit with the new VM."""
        files = manifest.files
        spec = created_from(spec, "", {name: file.size_bytes for name, file in files.items()})
        names = [ROOT, *(volume.name for volume in spec.volumes if volume.name in files)]
        source, hold = await self._prepare(spec, manifest, names)
        rollback = next_rollback("", str(source), time.time_ns() // 10**6)
        spec = replace(spec, rollback=rollback, last_rollback=rollback)
        await self._check_space(spec, sum(files[name].data_bytes for name in names))
        return spec, hold

    async def overwrite(
        self,
        spec: VmSpec,
        manifest: Manifest,
        volumes: Iterable[str],
        tls: TlsFiles | None = None,
        *,
        undo: bool = True,
    ) -> VmSpec:
        """Request the restore of these volumes of a stopped VM and its start, and return the new spec."""
        _, copies = await find_copies(self._client, spec)
        sizes, deleted = copies.sizes, {it.name for it in spec.volumes if it.deleted}
        names = [it for it in volumes if it not in deleted and sizes.get(it, -1) >= manifest.files[it].size_bytes]
        if not names:  # The request could not be told from one for the root disk, whose name is empty.
            raise ConfigError(f"{spec.name} no longer has that disk", hint="restore the backup as a new VM")
        if ARRIVALS in sizes and (earlier := parse_live_restore(copies.restored)):
            for name in sorted((sizes.keys() & earlier.volumes) - {*names, *deleted}):
                problem = f"the disk {name or ROOT_DISK} of {spec.name} {STILL_RESTORING}"
                raise ConfigError(problem, hint="wait for that to finish, or restore that disk too")
        source, hold = await self._prepare(spec, manifest, names, checkpoint_of(manifest, spec))
        return await request_live_restore(self._client, spec, source, hold, tls, undo=undo, say=self._say)

    async def _check_space(self, spec: VmSpec, data_bytes: int) -> None:
        now = (await read_allocator(self._client, spec.project)).placement
        then = Placement(
            replace(now.inventory, vms={**now.inventory.vms, spec.name: Vm(name=spec.name, spec=spec)}), now.places
        )
        for name in then.order(spec.name)[: then.wanted(spec.name)] or now.places.active(spec.pool):
            if (server := now.places.servers[name]).total_bytes and server.free_bytes < data_bytes:
                raise PoolFull(
                    f"the backup has {format_size(data_bytes)} of data, but the storage server {name} has only "
                    f"{format_size(server.free_bytes)} free",
                    hint="free some space, or choose another pool",
                )
