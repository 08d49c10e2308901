"""Registers an RBD pool's server in the store, and keeps the pool's record current.

The pool's record has no lease, because no failover may wait for its holder to be replaced. The first live server
updates it, preferably one that reaches Ceph.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.client import Client, ClientError, KeyValue, Mirror, Txn, mod_revision, put
from plasmacloud.client.leases import Lease
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS, CephPool
from plasmacloud.vmc.model.records import POOLS, SERVERS, encode_record
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.model.storage_records import OPTIONAL_FEATURES, DiskServer, PoolRecord
from plasmacloud.vmc.model.store_identity import (
    ROLLBACK_MARK,
    StoreIdentity,
    mark_of,
    read_identity,
)
from plasmacloud.vmc.storage.rbd.health import CephHealth
from plasmacloud.vmc.storage.rbd.steps import BACKEND, ServerView
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle

_LEASE_S: Final = 5
_UPDATE_S: Final = 0.5


class Registration:
    """Maintains the records for as long as the pool's definition has the given ``revision``."""

    def __init__(
        self, client: Client, config: CephPool, revision: int, store: StoreIdentity, host: str, address: str
    ) -> None:
        name = f"{config.name}.{host}"
        self.view = ServerView(
            name=name,
            pool=config.name,
            ceph_pool=config.ceph_pool,
            address=address,
            store_id=store.store_id,
            shared_user=config.user if config.shared_key else "",
        )
        self.store = store
        self.health: CephHealth | None = None
        """Nothing is registered before the first result."""
        self.describe: Callable[[PoolRecord], PoolRecord] = lambda record: record
        """Adds the images and the pending deletions to the pool's record."""
        self.changed: Callable[[], None] = lambda: None
        """Called when `view` has changed."""
        self._client, self._config, self.host = client, config, host
        self._is_defined = mod_revision(CEPH_POOLS + config.name) == revision
        self._prefix = f"{SERVERS}{config.name}/"

    async def run(self) -> None:
        errors = ErrorThrottle("register with the pool")
        while True:
            try:
                async with (
                    self._client.mirror([POOLS, ROLLBACK_MARK, self._prefix]) as mirror,
                    self._client.lease(failure_timeout_s(_LEASE_S)) as lease,
                ):
                    errors.succeeded()
                    if await read_identity(self._client) != self.store:
                        return  # The store was restored, so the server must start again.
                    await self._keep(mirror, lease)
            except ClientError as error:
                errors.failed(error)
            self.view = replace(self.view, settled=False)
            await asyncio.sleep(_UPDATE_S)

    async def _keep(self, mirror: Mirror, lease: Lease) -> None:
        settled_at = time.monotonic() + failure_timeout_s(_LEASE_S)
        while not lease.lost.is_set() and mark_of(mirror.current.get(ROLLBACK_MARK)) == self.store.mark:
            revision, servers = mirror.revision, replica_status_in(mirror.view).servers
            healthy = {server.host: name for name, server in servers.items() if not server.problem}
            view = replace(self.view, healthy=healthy, settled=time.monotonic() >= settled_at)
            if view != self.view:
                self.view = view
                self.changed()
            if self.health is not None:
                server, pool = self._records(self.health)
                await self._write(mirror.view, self._prefix + view.name, server, lease.id)
                if min(healthy.values() or servers, default="") == view.name:
                    await self._write(mirror.view, POOLS + view.pool, pool, 0)
            await mirror.changed(revision, _UPDATE_S)

    def _records(self, health: CephHealth) -> tuple[DiskServer, PoolRecord]:
        view = self.view
        pool = PoolRecord(
            name=view.pool,
            address=f"rbd:{view.ceph_pool}",
            free_bytes=health.free_bytes,
            replicas=1,
            overcommit=self._config.overcommit,
            hosts=tuple(sorted(view.healthy)),
            health=f"{BACKEND} {health.status or 'unavailable'}",
            warning=health.warning,
            problem="" if view.healthy else health.problem,
            stalls=health.stalls,
            full=bool(health.total_bytes) and not health.free_bytes,
            unsupported=OPTIONAL_FEATURES,
        )
        pool = self.describe(pool)
        server = DiskServer(
            name=view.name,
            pool=view.pool,
            address=view.address,
            host=self.host,
            free_bytes=health.free_bytes,
            total_bytes=health.total_bytes,
            full=pool.full,
            problem=health.problem,
            images=pool.images,
            backend=BACKEND,
        )
        return server, pool

    async def _write(self, view: Mapping[str, KeyValue], key: str, record: DiskServer | PoolRecord, lease: int) -> None:
        stored, value = view.get(key), encode_record(record)
        if stored is None or (stored.value, stored.lease) != (value, lease):
            await self._client.txn(Txn().when(self._is_defined).then(put(key, value, lease=lease)))
