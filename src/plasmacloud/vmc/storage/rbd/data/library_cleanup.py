"""Deletes abandoned drafts, finished uploads, and deleted images that have no clones left."""

import errno
import functools
import random
import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.client.errors import LockHeld
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.storage.rbd.data.calls import call, connected
from plasmacloud.vmc.storage.rbd.data.library import Library, LibraryRecord
from plasmacloud.vmc.storage.rbd.data.snapshot_records import read_snapshots, read_uses, swap_snapshot
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError
from plasmacloud.vmc.storage.shared.ceph.owned_images import delete_owned

_ABSENT_S: Final = 900.0
"""After this time, the drafts of an absent server are treated like this server's own."""
_RETRY_S: Final = 600.0
_BUSY_RETRY_S: Final = 10.0
_LOCKS: Final = store_keys.VMC + "ceph-deletions/v1/"
_LOCK_TTL_S: Final = 30
"""Ceph takes as long to forget that a dead server had an image open."""


class LibraryCleanup:
    """One server's share of the cleanup. Methods raise `PlasmaError`."""

    def __init__(self, pool: RbdPool, library: Library) -> None:
        self._pool, self._library = pool, library
        self._absent_since: dict[str, float] = {}  # by server
        self._retry_at: dict[RbdImage, float] = {}

    def is_due(self) -> bool:
        record, now = self._library.record, time.monotonic()
        return bool(record.drafts) or any(now >= self._retry_at.get(entry, 0.0) for entry in record.garbage)

    def note_deleted_clone(self) -> None:
        """Try the garbage again soon, because its last clone may be gone."""
        self._retry_at.clear()

    async def run(self) -> None:
        prefix, now = f"{SERVERS}{self._pool.config.name}/", time.monotonic()
        registered = await self._pool.client.get(prefix, prefix=True, keys_only=True)
        alive = {each.key.decode().removeprefix(prefix) for each in registered}
        owners = {draft.server for draft in self._library.record.drafts.values()}
        self._absent_since = {server: self._absent_since.get(server, now) for server in owners - alive}
        absent = {server for server, since in self._absent_since.items() if now - since > _ABSENT_S}
        await self._discard_drafts({self._pool.server, *absent})
        garbage = self._library.record.garbage
        if due := [entry for entry in garbage if now >= self._retry_at.get(entry, 0.0)]:
            self._retry_at = {it: now + _RETRY_S if it in due else self._retry_at[it] for it in garbage}
            try:
                async with connected(self._pool.config) as ceph:
                    failures = [error for entry in due if (error := await self._delete(ceph, entry))]
            except PlasmaError:
                self._retry_at.clear()
                raise
            if failures:
                raise failures[0]

    async def _discard_drafts(self, servers: set[str]) -> None:
        """Choose the drafts before the store is read, because an upload gets its record while it is still active."""
        library = self._library
        idle = {
            name for name, draft in library.record.drafts.items() if draft.server in servers
        } - library.active_drafts
        snapshots = [snapshot for snapshot in await read_snapshots(self._pool) if snapshot.id in idle] if idle else []
        uses = await read_uses(self._pool, snapshots)
        for snapshot in snapshots:
            use = uses[snapshot.id]
            if use.vm_exists or use.cloners or not await swap_snapshot(self._pool.client, snapshot, None):
                idle.discard(snapshot.id)
        for draft_id in idle:
            await library.update(functools.partial(LibraryRecord.without_draft, draft_id=draft_id))

    async def _delete(self, ceph: Ceph, entry: RbdImage) -> CephError | None:
        """Delete an image unless another server is doing so. See `delete_owned` for why they must take turns.

        An error that concerns only this image is returned, so that the others are still deleted.
        """
        pool = self._pool
        lock_name = f"{_LOCKS}{pool.config.name}/{entry.name}"
        try:
            async with pool.client.lock(lock_name, ttl_s=_LOCK_TTL_S, value=pool.server, timeout=0):
                await call(delete_owned, ceph, entry)
        except LockHeld:
            self._retry_soon(entry)
        except CephError as error:
            if error.errno in (errno.ETIMEDOUT, errno.ESHUTDOWN):
                raise
            if error.errno == errno.EBUSY:  # Another server has it open.
                self._retry_soon(entry)
            elif error.errno != errno.ENOTEMPTY:  # ENOTEMPTY only means that it has clones.
                self._retry_at.pop(entry, None)
                return error
        else:
            await self._library.update(
                lambda it: replace(it, garbage=tuple(each for each in it.garbage if each != entry))
            )
        return None

    def _retry_soon(self, entry: RbdImage) -> None:
        self._retry_at[entry] = time.monotonic() + random.uniform(0, _BUSY_RETRY_S)
