"""How a pool's server tells the others where it is: its records, under a lease.

Each server of a pool has a record of its own, and works only while that is in the store. One of them has the pool's
record as well: it makes the disks of new VMs, so that no disk is made twice. Nobody replaces the record of another
server. They are told apart by the address: a record with the own one is left from before a restart.
"""

import asyncio
import time

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn
from plasmacloud.client.leases import Lease
from plasmacloud.client.ops import mod_revision, put
from plasmacloud.vmc.model.records import POOLS, SERVERS, DiskServer, PoolRecord, decode_record, encode_record
from plasmacloud.vmc.storage.directory import Disks
from plasmacloud.vmc.storage.error_throttle import Trouble
from plasmacloud.vmc.storage.images.provisioning import default_memory, list_images, minimum_memory
from plasmacloud.vmc.storage.images.unbootable import UnbootableImages

LEASE_S = 3
_RETRY_S = 0.5
_UPDATE_S = 1.0
_STEP_BYTES = 1 << 30
"""Free space is told in steps of this size: a record that changes with each write of a guest helps nobody."""

log = get_logger("pool")


class Registration:
    """Keeps the records of the server ``server`` of the pool ``name``.

    ``held``: the others know of it. ``leads``: the pool's record is its own.
    """

    def __init__(
        self, client: Client, name: str, server: str, address: str, disks: Disks, *, tls: bool, host: str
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
        self._trouble = Trouble("register with the pool")

    @property
    def held_s(self) -> float:
        """For how long the others have known of it."""
        return time.monotonic() - self._held_since if self.held.is_set() else 0.0

    async def run(self) -> None:
        """Until cancelled; then the record goes."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._scan_images())
            await self._register()

    async def _scan_images(self) -> None:
        """Reading an image may be slow, and must not delay the registration."""
        images = UnbootableImages(self._disks.images)
        while True:
            self._unbootable = await asyncio.to_thread(images.scan)
            await asyncio.sleep(_UPDATE_S)

    async def _register(self) -> None:
        while True:
            try:
                async with self._client.lease(LEASE_S) as lease:
                    await self._keep(lease)
            except ClientError as error:
                self._trouble.goes_on(error)
            finally:
                self.held.clear()
                self.leads = False
            await asyncio.sleep(_RETRY_S)

    async def _keep(self, lease: Lease) -> None:
        told: tuple[DiskServer, PoolRecord] | None = None
        while not lease.lost.is_set():
            server, pool = self._records()
            news = (server, pool) != told or not self.leads
            if news and await self._write(f"{SERVERS}{self._name}/{self._server}", server, lease):
                self._registered(await self._write(POOLS + self._name, pool, lease))
                told = server, pool
            try:
                async with asyncio.timeout(_UPDATE_S if self.leads else _RETRY_S):
                    await lease.lost.wait()
            except TimeoutError:
                pass

    def _registered(self, leads: bool) -> None:
        if leads != self.leads or not self.held.is_set():
            role = "makes the disks of new VMs" if leads else "keeps second copies; another server makes the disks"
            log.info("registered with the pool", pool=self._name, server=self._server, address=self._address, role=role)
        self._trouble.is_over()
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
            min_memory_mib=minimum_memory(self._disks.images),
            default_memory_mib=default_memory(self._disks.images),
            tls=self._tls,
        )

    async def _write(self, key: str, record: DiskServer | PoolRecord, lease: Lease) -> bool:
        """False: it is another server's."""
        found = (await self._client.get(key)).first
        if found is not None:
            if found.lease == lease.id and found.value == encode_record(record):
                return True
            other = decode_record(found.value, PoolRecord).address  # both have it
            if other != self._address:
                if isinstance(record, DiskServer):
                    self._trouble.goes_on(
                        f"the server {self._server!r} is at {other} already: is this a copy of its files?"
                    )
                return False
        unchanged = mod_revision(key) == (found.mod_revision if found is not None else 0)
        written = put(key, encode_record(record), lease=lease.id)
        return (await self._client.txn(Txn().when(unchanged).then(written))).succeeded
