"""Requests live restores. One write to the VM's spec does that; the pool and the `feeder` do the rest."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.holds import Hold, hold_id
from plasmacloud.backup.jobs.store import DESTINATIONS, machines_with_access
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.vms import checkpoint_of
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING, VERIFY, LiveRestore, parse_live_restore
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import next_rollback
from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.pool_capacity import PoolFull, check_live_restore
from plasmacloud.vmc.service.snapshots.rollback import request_live_restore
from plasmacloud.vmc.service.snapshots.upload import created_from
from plasmacloud.vmc.service.vms import read_allocator
from plasmacloud.vmc.service.vms.errors import NO_UNDO, CannotUndo
from plasmacloud.vmc.service.vms.writes import join_transactions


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
        offers = await self._client.get(DESTINATIONS, prefix=True)
        if not (feeders := len(machines_with_access(offers, self._destination))):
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
        spec = replace(spec, image=BLANK)  # Every server has this image, so the one with room can become the primary.
        names = [ROOT, *(volume.name for volume in spec.volumes if volume.name in files)]
        source, hold = await self._prepare(spec, manifest, names)
        rollback = next_rollback("", str(source), time.time_ns() // 10**6)
        promised = tuple((name, files[name].data_bytes) for name in names if files[name].data_bytes)
        spec = replace(spec, rollback=rollback, last_rollback=rollback, restore_bytes=promised)
        check_live_restore((await read_allocator(self._client, spec.project)).placement, spec)
        return spec, hold

    async def overwrite(
        self,
        spec: VmSpec,
        manifest: Manifest,
        volumes: Iterable[str],
        tls: TlsFiles | None = None,
        *,
        undo: bool = True,
        verify: bool = True,
    ) -> VmSpec:
        """Request the restore of these volumes of a stopped VM and its start, and return the new spec.

        With ``verify``, a block that has not changed since the backup is kept only if it matches its checksum.
        """
        _, copies = await find_copies(self._client, spec)
        sizes, deleted = copies.sizes, {it.name for it in spec.volumes if it.deleted}
        names = [it for it in volumes if it not in deleted and sizes.get(it, -1) >= manifest.files[it].size_bytes]
        if not names:  # The request could not be told from one for the root disk, whose name is empty.
            raise ConfigError(f"{spec.name} no longer has that disk", hint="restore the backup as a new VM")
        if ARRIVALS in sizes and (earlier := parse_live_restore(copies.restored)):
            for name in sorted((sizes.keys() & earlier.volumes) - {*names, *deleted}):
                problem = f"the disk {name or ROOT_DISK} of {spec.name} {STILL_RESTORING}"
                raise ConfigError(problem, hint="wait for that to finish, or restore that disk too")
        if (checkpoint := checkpoint_of(manifest, spec)) and verify:
            checkpoint += VERIFY
        source, hold = await self._prepare(spec, manifest, names, checkpoint)

        data = {name: manifest.files[name].data_bytes for name in names}

        async def admit(wanted: VmSpec, *, before_snapshot: bool = False) -> tuple[VmSpec, Txn]:
            now = await read_allocator(self._client, spec.project)
            held_bytes = SpaceLedger(now.placement.places.servers).size(copies)
            growth = _growth(manifest, names, sizes, held_bytes)
            check_live_restore(now.placement, _promising(wanted, growth))
            # The snapshot is a copy of all that is held, or with reflinks keeps the old blocks from being reused.
            if undo and before_snapshot:
                copy_bytes = max(0, held_bytes + sum(growth.values()) - sum(data.values()))
                try:
                    check_live_restore(now.placement, _promising(wanted, data | {ROOT: data.get(ROOT, 0) + copy_bytes}))
                except PoolFull as error:
                    raise CannotUndo(spec.name, f"with its snapshot, {error}", NO_UNDO) from error
            wanted = _promising(wanted, data if undo else growth)
            return wanted, join_transactions(now.transaction(wanted), hold)

        await admit(replace(spec, rollback=next_rollback("", str(source), 0)), before_snapshot=True)
        return await request_live_restore(self._client, spec, source, admit, tls, undo=undo, say=self._say)


def _promising(spec: VmSpec, sizes: Mapping[str, int]) -> VmSpec:
    return replace(spec, restore_bytes=tuple(each for each in sizes.items() if each[1]))


def _growth(manifest: Manifest, names: Sequence[str], sizes: Mapping[str, int], held_bytes: int) -> dict[str, int]:
    """Return the space by volume that a restore in place adds to a replica which now takes ``held_bytes``.

    Servers report only the total of a disk, so the volumes that stay are taken to have as much data as in the backup.
    """
    files, growth = manifest.files, {}
    kept = sum(files[it].data_bytes if it in files else sizes[it] for it in sizes.keys() - {ARRIVALS, *names})
    reusable = max(0, held_bytes - kept)
    for name in names:
        growth[name], reusable = max(0, files[name].data_bytes - reusable), max(0, reusable - files[name].data_bytes)
    return growth
