"""Saves each VM's definition in Ceph, and reports the disks that a restored store does not know."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.model.trash import is_trashed
from plasmacloud.vmc.model.vm_definitions import ORPHANS, Orphan, VmDefinition
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.rbd.steps import new_copies, with_contents
from plasmacloud.vmc.storage.shared.ceph.disk_record import read_record
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.objects import update_object
from plasmacloud.vmc.storage.shared.disks.definition_reader import REREAD_S, DefinitionReader
from plasmacloud.vmc.storage.shared.disks.steps import Vm
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_INDEX: Final = "definitions"
"""This object names the disks that have a definition. Listing the namespace would visit every object of the pool."""
_INTERVAL_S: Final = 1.0


class Definitions:
    """The definitions of one server's disks. ``records`` returns what the store has for a disk."""

    def __init__(self, pool: RbdPool, records: Callable[[str], Vm]) -> None:
        self._pool, self._records = pool, records
        self._saved: dict[str, VmDefinition] = {}
        self._reader = DefinitionReader(pool.client)

    async def run(self) -> None:
        errors, reread_at = ErrorThrottle("update the VM definitions in Ceph"), 0.0
        while True:
            self._saved = {disk: saved for disk, saved in self._saved.items() if disk in self._pool.disks}
            try:
                if time.monotonic() >= reread_at:
                    reread_at = time.monotonic() + REREAD_S
                    await self._report_orphans()
                for disk in tuple(self._pool.disks):
                    if (spec := self._records(disk).current_spec) is not None and self._has_data(spec):
                        await self._save(spec)
                errors.succeeded()
            except (PlasmaError, msgspec.MsgspecError) as error:
                errors.failed(str(error))
            await asyncio.sleep(_INTERVAL_S)

    def _has_data(self, spec: VmSpec) -> bool:
        copies = self._records(spec.disk).copies
        return (
            copies is not None
            and bool(copies.size_bytes)
            and not (copies.deleted or spec.deleted or is_trashed(spec.name))
        )

    async def _save(self, spec: VmSpec) -> None:
        saved = self._saved.get(spec.disk)
        if (definition := await self._reader.read(spec, saved)) != saved:
            await in_thread(_write_definition, self._pool.ceph, definition)
            self._saved[spec.disk] = definition

    async def _report_orphans(self) -> None:
        pool, prefix = self._pool, f"{ORPHANS}{self._pool.server}/"
        unknown = {it for it in _names(await in_thread(pool.ceph.read, _INDEX)) if self._records(it).copies is None}
        stored = await pool.client.get(prefix, prefix=True, keys_only=True)
        reported = {each.key.decode().removeprefix(prefix) for each in stored}
        for disk in reported - unknown:
            await pool.client.delete(prefix + disk)
        for disk in unknown - reported:
            if (orphan := await in_thread(_read_orphan, pool, disk)) is not None:
                await pool.client.put(prefix + disk, msgspec.json.encode(orphan))


def delete_definition(ceph: Ceph, disk: str) -> None:
    """Delete the definition of a disk that has been removed. Raises `PlasmaError`."""
    ceph.remove(_object_name(disk))
    update_object(ceph, _INDEX, lambda stored: msgspec.json.encode(sorted(_names(stored) - {disk})))


def _write_definition(ceph: Ceph, definition: VmDefinition) -> None:
    update_object(ceph, _INDEX, lambda stored: msgspec.json.encode(sorted(_names(stored) | {definition.spec.disk})))
    update_object(ceph, _object_name(definition.spec.disk), lambda _stored: msgspec.json.encode(definition))


def _read_orphan(pool: RbdPool, disk: str) -> Orphan | None:
    stored, record = pool.ceph.read(_object_name(disk)), read_record(pool.ceph, disk)
    if stored is None or ROOT not in record.volumes:
        return None
    definition = msgspec.json.decode(stored, type=VmDefinition)
    copies = with_contents(new_copies(definition.spec), record)
    return Orphan(server=pool.server, definition=definition, copies=copies, generation=record.generation)


def _names(index: bytes | None) -> set[str]:
    return msgspec.json.decode(index or b"[]", type=set[str])


def _object_name(disk: str) -> str:
    return f"definition.{disk}"
