"""Registers a storage server in the store, under a lease.

Each server of a pool has its own record, and works only while that record exists. One server also holds the pool's
record. Only that server creates the disks of new VMs, so no disk is created twice. A server never replaces another's
record. It recognises a record left from before its own restart by the address.
"""

import asyncio
import time

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn
from plasmacloud.client.leases import Lease
from plasmacloud.client.ops import mod_revision, put
from plasmacloud.vmc.model.records import POOLS, SERVERS, DiskServer, PoolRecord, decode_record, encode_record
from plasmacloud.vmc.storage.directory import PoolDirectory
from plasmacloud.vmc.storage.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.images.provisioning import default_memory, list_images, minimum_memory
from plasmacloud.vmc.storage.images.unbootable import UnbootableImages

LEASE_S = 3
_RETRY_S = 0.5
_UPDATE_S = 1.0
_STEP_BYTES = 1 << 30
"""Free space is published in steps of this size, so that the record does not change with every write."""

log = get_logger("pool")


class Registration:
    """Maintains the records of ``server`` in the pool ``name``.

    ``held`` is set while the server is registered, and ``leads`` is true while it also holds the pool's record.
    """

    def __init__(
        self, client: Client, name: str, server: str, address: str, disks: PoolDirectory, *, tls: bool, host: str
    ) -> None:
        self._host = host
        self._tls = tls
        self.held = asyncio.Event()
        self.leads = False
        self._held_since = 0.0
        self._client = client
        self._name = name
        self._server = server
        self._address = address
        self._disks = disks
        self._unbootable: dict[str, str] = {}
        self._isos: tuple[str, ...] = ()
        self._uefi_only: tuple[str, ...] = ()
        self._errors = ErrorThrottle("register with the pool")

    @property
    def held_s(self) -> float:
        """How long the server has been registered without interruption."""
        return time.monotonic() - self._held_since if self.held.is_set() else 0.0

    async def run(self) -> None:
        """Keep the records until cancelled, and then remove them."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._scan_images())
            await self._register()

    async def _scan_images(self) -> None:
        """Find unbootable images in a separate task, so that slow reads do not delay the registration."""
        images = UnbootableImages(self._disks.images)
        while True:
            self._unbootable = await asyncio.to_thread(images.scan)
            self._isos, self._uefi_only = images.isos, images.uefi_only
            await asyncio.sleep(_UPDATE_S)

    async def _register(self) -> None:
        while True:
            try:
                async with self._client.lease(LEASE_S) as lease:
                    await self._keep(lease)
            except ClientError as error:
                self._errors.failed(error)
            finally:
                self.held.clear()
                self.leads = False
            await asyncio.sleep(_RETRY_S)

    async def _keep(self, lease: Lease) -> None:
        told: tuple[DiskServer, PoolRecord] | None = None
        while not lease.lost.is_set():
            server, pool = self._records()
            outdated = (server, pool) != told or not self.leads
            if outdated and await self._write(f"{SERVERS}{self._name}/{self._server}", server, lease):
                self._registered(await self._write(POOLS + self._name, pool, lease))
                told = server, pool
            try:
                async with asyncio.timeout(_UPDATE_S if self.leads else _RETRY_S):
                    await lease.lost.wait()
            except TimeoutError:
                pass

    def _registered(self, leads: bool) -> None:
        if leads != self.leads or not self.held.is_set():
            role = "creates the disks of new VMs" if leads else "holds replicas; another server creates new disks"
            log.info("registered with the pool", pool=self._name, server=self._server, address=self._address, role=role)
        self._errors.succeeded()
        self.leads = leads
        if not self.held.is_set():
            self._held_since = time.monotonic()
            self.held.set()

    def _records(self) -> tuple[DiskServer, PoolRecord]:
        free = self._disks.free_bytes()
        free = free if free < _STEP_BYTES else free // _STEP_BYTES * _STEP_BYTES
        server = DiskServer(
            name=self._server, pool=self._name, address=self._address, host=self._host, free_bytes=free, tls=self._tls
        )
        return server, PoolRecord(
            name=self._name,
            address=self._address,
            free_bytes=free,
            images=list_images(self._disks.images),
            unbootable=self._unbootable,
            isos=self._isos,
            uefi_only=self._uefi_only,
            min_memory_mib=minimum_memory(self._disks.images),
            default_memory_mib=default_memory(self._disks.images),
            tls=self._tls,
        )

    async def _write(self, key: str, record: DiskServer | PoolRecord, lease: Lease) -> bool:
        """Write a record under the lease, and return False if the key belongs to another server."""
        found = (await self._client.get(key)).first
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
        written = put(key, encode_record(record), lease=lease.id)
        return (await self._client.txn(Txn().when(unchanged).then(written))).succeeded
