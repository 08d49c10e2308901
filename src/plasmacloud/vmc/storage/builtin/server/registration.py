"""Registers a storage server in the store, under a lease.

Each server of a pool has its own record, and works only while that record exists. One server also holds the pool's
record, which advertises the images and the pool's `SharedSettings`. A server never replaces another's
record. It recognises a record left from before its own restart by the address.

Every machine watches these records, so they are rewritten only for changes that can affect a decision. New figures
alone go to the server's key in `SERVER_REPORTS`.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import asdict, replace

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.files.directory_watch import watch_directories
from plasmacloud.base.logging import get_logger
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.waiting import until_tick_s, wait_for_event
from plasmacloud.client import Client, ClientError, KeyValue, Mirror, Txn
from plasmacloud.client.leases import Lease
from plasmacloud.client.ops import delete, mod_revision, put
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS, SharedSettings, initial_settings, with_flags
from plasmacloud.vmc.model.records import POOLS, SERVERS, decode_record, encode_record
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS
from plasmacloud.vmc.model.storage_records import STORAGE_STOPS, DiskServer, PoolRecord
from plasmacloud.vmc.storage.builtin.images.scanner import RECHECK_S, ImageScanner
from plasmacloud.vmc.storage.builtin.server.figures import differs_only_in_figures
from plasmacloud.vmc.storage.builtin.settings import LEASE_S, PoolSettings
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.images.catalog import with_images
from plasmacloud.vmc.storage.shared.images.image_files import STORED
from plasmacloud.vmc.storage.shared.workers import in_thread

_RETRY_S = 0.5
UPDATE_S = 1.0
"""How often a server brings what it reports to the store up to date."""

log = get_logger("pool")


class Registration:
    """Maintains the records of ``server``. ``describe`` returns its present state.

    ``held`` is set while the server is registered, and ``leads`` is true while it also holds the pool's record.
    """

    def __init__(
        self,
        client: Client,
        server: DiskServer,
        images: Path,
        settings: PoolSettings,
        describe: Callable[[], DiskServer],
    ) -> None:
        self.held = asyncio.Event()
        self.leads = False
        self.store_id = 0
        """The cluster ID of the store in which the server is registered."""
        self.mirror: Mirror | None = None
        """The server's watched copy of the store, which saves polling the pool's record."""
        self._lease: Lease | None = None
        self._held_since = 0.0
        self._first_held_at: float | None = None
        self._client = client
        self._name, self._server, self._address = server.pool, server.name, server.address
        self._images = ImageScanner(images)
        self._describe = describe
        self._flags = SharedSettings(replicas=settings.replicas, overcommit=settings.overcommit)
        self._pool = PoolRecord(name=server.pool, address=server.address, tls=server.tls)
        self._pool = with_images(self._pool, self._images.scan(inspect=False))
        self._errors = ErrorThrottle("register with the pool")

    @property
    def is_current(self) -> bool:
        """Whether the server is registered, and its watch shows that registration, so that both use the same store."""
        if not self.held.is_set() or self.mirror is None or self._lease is None:
            return False
        own = self.mirror.current.get(f"{SERVERS}{self._name}/{self._server}")
        return own is not None and (own.lease, self.mirror.cluster_id) == (self._lease.id, self.store_id)

    @property
    def held_s(self) -> float:
        """How long the server has been registered without interruption."""
        return time.monotonic() - self._held_since if self.held.is_set() else 0.0

    @property
    def age_s(self) -> float:
        """How long ago this process first registered, whether or not it has kept its lease since."""
        return 0.0 if self._first_held_at is None else time.monotonic() - self._first_held_at

    async def run(self) -> None:
        """Keep the records until cancelled, and then remove them."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._scan_images())
            await self._register()

    async def _scan_images(self) -> None:
        """Inspect the images in a separate task, so that a slow disk does not delay the registration."""
        with watch_directories(self._images.directory, self._images.directory / STORED) as files_change:
            while True:
                self._pool = with_images(self._pool, await in_thread(self._images.scan))
                await files_change(RECHECK_S)

    async def _register(self) -> None:
        while True:
            try:
                async with self._client.lease(failure_timeout_s(LEASE_S)) as lease:
                    await self._keep(lease)
            except ClientError as error:
                self._errors.failed(error)
            finally:
                self.held.clear()
                self.leads = False
            await asyncio.sleep(_RETRY_S)

    async def _keep(self, lease: Lease) -> None:
        published: tuple[DiskServer, PoolRecord, KeyValue | None] | None = None
        reported: DiskServer | None = None
        self._lease, name = lease, f"{self._name}/{self._server}"
        while not lease.lost.is_set():
            server = latest = replace(self._describe(), images=self._pool.images)
            if published and latest == reported:
                server = published[0]
            elif published and differs_only_in_figures(published[0], latest):
                await self._client.put(SERVER_REPORTS + name, encode_record(latest), lease=lease.id)
                server, reported = published[0], latest
            pool = replace(self._pool, free_bytes=server.free_bytes)
            may_lead = not self.leads and not self._is_undisputed(SERVERS + name, lease)
            settings = None if self.mirror is None else self.mirror.current.get(POOL_SETTINGS + self._name)
            outdated = (server, pool, settings) != published or may_lead or lease.store_id not in (0, self.store_id)
            if outdated and await self._write(SERVERS + name, server, lease):
                if self._first_held_at is None and server.host:
                    await self._client.delete(STORAGE_STOPS + server.host)
                advertised = (await self._shared_settings()).applied_to(pool)
                self._registered(await self._write(POOLS + self._name, advertised, lease))
                published, reported = (server, pool, settings), latest
            await wait_for_event(lease.lost, until_tick_s(UPDATE_S if self.leads else _RETRY_S))

    async def _shared_settings(self) -> SharedSettings:
        """Read the pool's settings, after storing this server's flags where they count. Raises `ClientError`."""
        key = POOL_SETTINGS + self._name
        while True:  # A write fails only if another one has succeeded.
            stored = (await self._client.get(key)).first
            if (before := decode_or_none(stored, SharedSettings)) is not None:
                settings = with_flags(before, self._flags)
            else:
                advertised = decode_or_none((await self._client.get(POOLS + self._name)).first, PoolRecord)
                settings = initial_settings(self._flags, advertised)
            if settings == before or await swap_record(self._client, key, stored, settings):
                break
        pool = settings.applied_to(self._pool)
        for name, own in asdict(self._flags).items():
            if own not in (None, getattr(pool, name)) and self._first_held_at is None:
                log.warning(f"ignoring this server's {name}; use `plasma pool set`", pool=getattr(pool, name), own=own)
        return settings

    def _is_undisputed(self, key: str, lease: Lease) -> bool:
        """Return whether the mirror shows this server's record at ``key``, and another server's record of the pool."""
        watched = {} if self.mirror is None else self.mirror.current
        own, pool = watched.get(key), watched.get(POOLS + self._name)
        if own is None or pool is None or own.lease != lease.id:
            return False
        return decode_record(pool.value, PoolRecord).address != self._address

    def _registered(self, leads: bool) -> None:
        if leads != self.leads or not self.held.is_set():
            role = "advertises the pool" if leads else "holds replicas; another server advertises the pool"
            log.info("registered with the pool", pool=self._name, server=self._server, address=self._address, role=role)
        self._errors.succeeded()
        self.leads = leads
        if not self.held.is_set():
            self._held_since = time.monotonic()
            self._first_held_at = self._first_held_at or self._held_since
            self.held.set()

    async def _write(self, key: str, record: DiskServer | PoolRecord, lease: Lease) -> bool:
        """Write a record under the lease, and return False if the key belongs to another server."""
        answer = await self._client.get(key)
        found, self.store_id = answer.first, answer.header.cluster_id
        if found is not None:
            if found.lease == lease.id and found.value == encode_record(record):
                return True
            other = decode_record(found.value, PoolRecord).address  # Both record types have this field.
            if other != self._address:
                if isinstance(record, DiskServer):
                    self._errors.failed(
                        f"the server {self._server!r} already runs at {other}; is this a copy of its directory?"
                    )
                return False
        unchanged = mod_revision(key) == (found.mod_revision if found is not None else 0)
        superseded = [delete(SERVER_REPORTS + key.removeprefix(SERVERS))] if isinstance(record, DiskServer) else []
        written = put(key, encode_record(record), lease=lease.id)
        return (await self._client.txn(Txn().when(unchanged).then(written, *superseded))).succeeded
