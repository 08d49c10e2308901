"""What an RBD pool's server does with data: it changes volumes, answers the image protocol, and cleans up."""

import asyncio
import collections
import contextlib
import functools
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.client import ClientError
from plasmacloud.client.mirror import Mirror
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.ceph_pools import FULL_POOL_REMEDY
from plasmacloud.vmc.model.records import VMS, ImageServer, VmSpec, decode_record
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.model.store_identity import (
    read_store_id,
)
from plasmacloud.vmc.storage.rbd.data.disk_cleanup import DiskCleanup
from plasmacloud.vmc.storage.rbd.data.image_requests import ImageRequests
from plasmacloud.vmc.storage.rbd.data.library import Library
from plasmacloud.vmc.storage.rbd.data.library_cleanup import LibraryCleanup
from plasmacloud.vmc.storage.rbd.data.snapshot_requests import SnapshotRequests
from plasmacloud.vmc.storage.rbd.data.volume_steps import TrustStore, next_step
from plasmacloud.vmc.storage.rbd.data.volumes import VolumeWriter
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import delete_abandoned
from plasmacloud.vmc.storage.shared.disks.usage import Usage
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.images.catalog import with_images
from plasmacloud.vmc.storage.shared.images.listener import serving_requests

_POLL_S: Final = 1.0
_REFRESH_S: Final = 15.0
_RETRY_S: Final = 3.0


class PoolContents:
    """The volumes, snapshots and images of a pool, as one server handles them."""

    def __init__(self, pool: RbdPool) -> None:
        self._pool = pool
        self._usage = Usage()
        self._library = Library(pool, self._usage.cleanup_due.set)
        self._library_cleanup = LibraryCleanup(pool, self._library)
        self._requests = ImageRequests(pool, self._library, SnapshotRequests(pool, self._library, self._usage))
        self._jobs: dict[str, asyncio.Task[None]] = {}  # by description
        self._errors: dict[str, ErrorThrottle] = {}
        self._store_id = 0
        self._deleting = 0  # the number of deleted snapshots that Ceph still has
        self._refresh_at = 0.0

    def describe(self, record: PoolRecord) -> PoolRecord:
        """Return the pool's record with its images, and with the deletions that a full pool holds up."""
        if record.full and self._deleting:
            pending = f"pending snapshot deletions: {self._deleting}; {FULL_POOL_REMEDY}"
            record = replace(record, warning="; ".join(filter(None, (record.warning, pending))))
        return with_images(record, self._library.record.summaries)

    def has_work(self, spec: VmSpec, record: DiskRecord) -> bool:
        """Return whether `work` has something to do."""
        return next_step(spec, record, self._store_id or record.store_id) is not None

    async def work(self, disk: RbdDisk, spec: VmSpec, progress: Callable[[str], None]) -> None:
        """Bring a disk's volumes in line with its VM's spec. Raises `PlasmaError` and `OSError`.

        The spec is read again for each step, because an outdated one could delete a later volume of the same name.
        """
        client, key = self._pool.client, VMS + spec.name
        async with disk.writer() as ceph:
            volumes = VolumeWriter(self._pool, self._usage, disk, ceph, progress)
            while (answer := await client.get(key)).first is not None:
                spec, self._store_id = decode_record(answer.first.value, VmSpec), await read_store_id(client)
                if spec.deleted or (spec.disk, spec.pool) != (disk.name, self._pool.config.name):
                    return
                match next_step(spec, disk.record, self._store_id):
                    case None:
                        return
                    case TrustStore(store_id):
                        await disk.update(functools.partial(replace, store_id=store_id))
                    case AmendSpec(amended):
                        await swap_record(client, key, answer.first, amended)
                    case step:
                        await volumes.execute(step)

    async def remove(self, disk: RbdDisk) -> None:
        """Delete the data of a VM that is deleted and fenced. Raises `PlasmaError`."""
        with self._usage.using(disk.name):
            if (cleanup := self._jobs.get(_cleanup_of(disk))) is not None:
                await asyncio.wait({cleanup})
            await DiskCleanup(self._pool, self._usage, disk).remove_disk()
            self._library_cleanup.note_deleted_clone()

    async def run(self) -> None:
        """Answer requests and clean up until cancelled. Raises `ConfigError` if it cannot listen."""
        pool = self._pool
        record = ImageServer(pool=pool.config.name, address="", server=pool.server, shared=True)
        answer, tls = self._requests.answer, pool.server_tls
        async with serving_requests(pool.client, record, answer, listen=pool.listen, advertise=pool.advertise, tls=tls):
            try:
                while True:
                    with contextlib.suppress(ClientError):  # The server logs that the store is unreachable.
                        async with pool.client.mirror([SNAPSHOTS, self._library.catalog_prefix]) as mirror:
                            await self._follow(mirror)
                    await asyncio.sleep(_POLL_S)
            finally:
                await cancel_all(*self._jobs.values())

    async def _follow(self, mirror: Mirror) -> None:
        mirror.subscribe(self._records_changed)
        self._refresh_at = 0.0
        decoded: object = None
        while True:
            self._usage.cleanup_due.clear()
            if (view := mirror.view) is not decoded:
                decoded, by_disk = view, collections.defaultdict[str, list[Snapshot]](list)
                for snapshot in decode_snapshots(kv for key, kv in view.items() if key.startswith(SNAPSHOTS)):
                    if snapshot.pool == self._pool.config.name:
                        by_disk[snapshot.disk].append(snapshot)
                self._deleting = sum(each.deleted for of_disk in by_disk.values() for each in of_disk)
            for disk in self._pool.disks.values():
                cleanup = DiskCleanup(self._pool, self._usage, disk)
                if not disk.needs_takeover and disk.name not in self._usage and cleanup.is_due(by_disk[disk.name]):
                    self._start(_cleanup_of(disk), functools.partial(cleanup.run, by_disk[disk.name]))
            if time.monotonic() >= self._refresh_at:
                self._start("read the pool's images", self._refresh)
            if self._library_cleanup.is_due():
                self._start("delete unused images", self._library_cleanup.run)
            await delete_abandoned(self._pool.client, [each for of_disk in by_disk.values() for each in of_disk])
            await wait_for_event(self._usage.cleanup_due, _POLL_S)

    def _records_changed(self, keys: Iterable[str]) -> None:
        if not all(key.startswith(SNAPSHOTS) for key in keys):
            self._refresh_at = 0.0
        self._usage.cleanup_due.set()

    async def _refresh(self) -> None:
        self._refresh_at = time.monotonic() + _REFRESH_S
        self._store_id = await read_store_id(self._pool.client)
        await self._library.reconcile_catalog()
        if any(draft.image_name for draft in self._library.record.drafts.values()):
            self._refresh_at = 0.0  # No record of the store changes when a draft becomes an image.

    def _start(self, description: str, job: Callable[[], Awaitable[None]]) -> None:
        """Run a job in the background unless it is running."""

        async def attempt() -> None:
            try:
                await job()
                if description in self._errors:
                    self._errors.pop(description).succeeded()
            except PlasmaError as error:
                self._errors.setdefault(description, ErrorThrottle(description)).failed(error)
                await asyncio.sleep(_RETRY_S)
            finally:
                del self._jobs[description]

        if description not in self._jobs:
            self._jobs[description] = asyncio.create_task(attempt())


def _cleanup_of(disk: RbdDisk) -> str:
    return f"delete unused data of the disk {disk.name}"
