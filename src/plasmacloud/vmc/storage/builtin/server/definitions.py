"""Saves each VM's definition beside its replica, and reports the replicas that the store does not know."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.vmc.model.records import COPIES, VmSpec
from plasmacloud.vmc.model.site_specs import with_forgotten_link
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.model.trash import is_trashed
from plasmacloud.vmc.model.vm_definitions import ORPHANS, Orphan
from plasmacloud.vmc.storage.builtin.decisions.recovery_steps import is_another_disk
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.server.registration import UPDATE_S
from plasmacloud.vmc.storage.shared.disks.definition_reader import REREAD_S, DefinitionReader
from plasmacloud.vmc.storage.shared.disks.placement import Placement

log = get_logger("pool")


class Definitions:
    """The definitions beside the ``disks`` of one server. ``view`` returns the watched records, raw and decoded."""

    def __init__(
        self,
        client: Client,
        server: str,
        disks: Mapping[str, DiskHandle],
        view: Callable[[], tuple[Mapping[str, KeyValue], Placement]],
    ) -> None:
        self._client, self._server, self._disks, self._view = client, server, disks, view
        self._reported: set[str] | None = None
        self._reader = DefinitionReader(client)
        self._reports_due = 0.0

    async def run(self) -> None:
        """Keep the files and the reports up to date until cancelled. Whatever fails is tried again in the next pass."""
        indexed, specs = None, dict[str, VmSpec]()
        while True:
            await asyncio.sleep(until_tick_s(UPDATE_S))
            view, placement = self._view()
            if not view:
                continue
            if placement.inventory.vms is not indexed:
                indexed = placement.inventory.vms
                specs = {vm.spec.disk: vm.spec for vm in placement.inventory.vms.values() if vm.spec is not None}
            replicas = {name: disk for name, disk in self._disks.items() if disk.file_status().has_history}
            with contextlib.suppress(ClientError):
                await self._report({name: disk for name, disk in replicas.items() if COPIES + name not in view})
            for name, disk in replicas.items():
                with contextlib.suppress(PlasmaError, ClientError, OSError):
                    await self._save(disk, specs.get(name), placement.places.copies.get(name))

    async def _save(self, disk: DiskHandle, spec: VmSpec | None, copies: Copies | None = None) -> None:
        if disk.file_status().has_unsaved_record:
            await disk.run(Disk.use_files, DiskFiles.save_record)
        if spec is None or spec.deleted or is_trashed(spec.name):  # An adoption needs the name and the settings.
            return
        if copies is not None and is_another_disk(copies, disk.replica_state()):
            return  # The replica needs its own definition to be adopted.
        saved = disk.file_status().definition
        if saved is not None and saved.spec.site is not None and spec.site_link is None:
            spec = with_forgotten_link(spec, saved.spec.site, await read_store_id(self._client))
        if (definition := await self._reader.read(spec, saved)) != saved:
            await disk.run(Disk.use_files, DiskFiles.save_definition, definition)

    async def _report(self, orphans: Mapping[str, DiskHandle]) -> None:
        prefix = f"{ORPHANS}{self._server}/"
        if self._reported is None:
            await self._client.delete(prefix, prefix=True)
            self._reported = set()
        if self._reported and time.monotonic() >= self._reports_due:  # The store may have been restored again.
            stored = await self._client.get(prefix, prefix=True, keys_only=True)
            self._reported = {each.key.decode().removeprefix(prefix) for each in stored}
            self._reports_due = time.monotonic() + REREAD_S
        for name in self._reported - orphans.keys():
            await self._client.delete(prefix + name)
            self._reported.remove(name)
        for name, disk in orphans.items():
            files, record = disk.file_status(), disk.replica_state().record
            if name in self._reported or files.definition is None or record is None or files.metadata.partial:
                continue
            orphan = Orphan(
                server=self._server, definition=files.definition, copies=record, generation=files.metadata.generation
            )
            await self._client.put(prefix + name, msgspec.json.encode(orphan))
            self._reported.add(name)
            log.warning("the store does not know a replica's disk; see `plasma pool adopt`", disk=name)
