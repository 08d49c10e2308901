"""Purges what has been in the trash for a day, and the oldest entries when space runs out.

A VM that was deleted before the store was restored is left to the operator, because the store may have forgotten that
the VM was brought back and used since.
"""

import asyncio
import time
from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, Leadership, Txn, delete, mod_revision, put
from plasmacloud.client.ops import Compare
from plasmacloud.control.permissions import unless_denied
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model import trash
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, VmSpec
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS, replica_status_in
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.model.trash import TRASH, Kept, TrashedVm

_CHECK_S: Final = 5.0
_SETTLE_S: Final = 15.0
"""How long the storage servers get to report the space that an eviction has freed."""
OVERDUE_S: Final = 600.0
"""How long an entry must have looked expired, so that a clock which is briefly wrong deletes nothing."""

log = get_logger("controller")


async def find_trashed(client: Client, entry: TrashedVm) -> tuple[KeyValue, VmSpec] | None:
    """Return the record of the VM that has an entry's disk, if any. A holder may have been renamed."""
    copies = decode_or_none((await client.get(COPIES + entry.spec.disk)).first, Copies)
    stored = (await client.get(VMS + (copies.vm if copies else entry.vm))).first
    spec = decode_or_none(stored, VmSpec)
    return (stored, spec) if stored and spec and spec.disk == entry.spec.disk and not spec.deleted else None


async def purge(client: Client, stored: KeyValue, *conditions: Compare) -> bool:
    """Permanently delete the `TrashedVm` or `Snapshot` of this record. Return False if something has changed."""
    key = stored.key.decode()
    txn = Txn().when(*conditions, mod_revision(key) == stored.mod_revision)
    if not key.startswith(TRASH):
        snapshot = decode_or_none(stored, Snapshot)
        assert snapshot is not None
        return (await client.txn(txn.then(put(key, rewrite(stored, replace(snapshot, deleted=True)))))).succeeded
    entry = decode_or_none(stored, TrashedVm)
    assert entry is not None
    if found := await find_trashed(client, entry):
        record, spec = found
        if trash.is_trashed(spec.name):
            spec = replace(spec, deleted=True)
        else:
            own = {volume.name for volume in spec.volumes}
            ended = (replace(it, deleted=True) for it in entry.discarded if it.name not in own)
            spec = replace(spec, volumes=(*spec.volumes, *ended))
        txn = txn.when(mod_revision(record.key) == record.mod_revision).then(put(record.key, rewrite(record, spec)))
    return (await client.txn(txn.then(delete(key)))).succeeded


def _kept_in(view: View, store_id: int) -> list[Kept]:
    kept = []
    for key, stored in view.items():
        if key.startswith(TRASH):
            if (entry := decode_or_none(stored, TrashedVm)) and entry.store_id == store_id:
                spec = entry.spec
                kept.append(Kept(key, entry.deleted_ns, spec.project, spec.pool, spec.disk, is_snapshot=False))
        elif snapshot := _expiring(stored):
            project = project_of(snapshot.disk.rpartition("-")[0])
            kept.append(Kept(key, snapshot.kept_since_ns, project, snapshot.pool, snapshot.disk, is_snapshot=True))
    return kept


def _expiring(stored: KeyValue) -> Snapshot | None:
    snapshot = decode_or_none(stored, Snapshot) if b"~" in stored.value else None
    return snapshot if snapshot and snapshot.sizes and not snapshot.deleted and trash.expires(snapshot.name) else None


def _is_empty(view: View) -> bool:
    return not any(key.startswith(TRASH) or _expiring(stored) for key, stored in view.items())


class TrashExpiry:
    """The expiry of one term of a controller. Each of its writes has these ``conditions``."""

    def __init__(self, client: Client, *conditions: Compare) -> None:
        self._client, self._conditions = client, conditions
        self._overdue_since_s: dict[tuple[str, int], float] = {}
        self._leaving: set[str] = set()  # the disks of purged VMs, while a server still reports them

    async def step(self, view: View, servers: Collection[DiskServer], now_ns: int, now_s: float) -> bool:
        """Purge what is due among the entries and snapshots of ``view``. Return whether anything was."""
        kept = _kept_in(view, await read_store_id(self._client))
        overdue = ((it.key, it.since_ns) for it in kept if now_ns > it.since_ns + trash.KEEP_NS)
        self._overdue_since_s = {it: self._overdue_since_s.get(it, now_s) for it in overdue}
        self._leaving &= {disk for server in servers for usage in server.file_systems for disk in usage.replicas}
        due = {key: "it has expired" for (key, _), at_s in self._overdue_since_s.items() if now_s >= at_s + OVERDUE_S}
        due = due or trash.choose_evictions(kept, servers, await self._read_quotas(), self._leaving)
        for entry in (it for it in kept if it.key in due):
            if await purge(self._client, view[entry.key], *self._conditions):
                kind = "snapshot" if entry.is_snapshot else "VM"
                log.info(f"purged a {kind} from the trash", disk=entry.disk, reason=due[entry.key])
                stored = None if entry.is_snapshot else decode_or_none(view[entry.key], TrashedVm)
                self._leaving |= {entry.disk} if stored and trash.is_trashed(stored.vm) else set()
        return bool(due)

    async def _read_quotas(self) -> dict[str, int]:
        quotas = {}
        with unless_denied():
            for stored in await self._client.get(LIMITS, prefix=True):
                if (limits := decode_or_none(stored, ProjectLimits)) and limits.disk_bytes is not None:
                    quotas[stored.key.decode().removeprefix(LIMITS)] = limits.disk_bytes
        return quotas


async def expire_trash(client: Client, leadership: Leadership) -> None:
    """Keep the trash within its limits, until cancelled."""
    expiry = TrashExpiry(client, leadership.fence)
    while True:
        try:
            async with client.mirror([SNAPSHOTS, TRASH]) as entries:
                while _is_empty(entries.current):
                    await entries.changed(entries.revision)
                async with client.mirror([SERVERS]) as live, client.mirror([SERVER_REPORTS]) as reports:
                    while not _is_empty(view := dict(entries.current)):
                        servers = replica_status_in({**live.current, **reports.current}).servers.values()
                        has_purged = await expiry.step(view, servers, time.time_ns(), time.monotonic())
                        await asyncio.sleep(_SETTLE_S if has_purged else _CHECK_S)
        except PlasmaError as error:
            log.debug("cannot check the trash; retrying", error=str(error))
            await asyncio.sleep(_CHECK_S)
