"""Sends the allocated extents of a backup's volumes to the disk's primary, which replicates them."""

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Mapping

import msgspec

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn
from plasmacloud.common.tasks.recorder import TaskRecorder
from plasmacloud.operations.backup.chunks.extents import Range
from plasmacloud.operations.backup.chunks.reader import ChunkReader
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots.operations import NoSuchSnapshot, delete_snapshot
from plasmacloud.vmc.service.snapshots.upload import SnapshotData, Write, upload_for_new_vm, upload_snapshot
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import LEASE_S, temporary_name
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, WriteExtents

Lost = Callable[[str, Range], None] | None
"""Receives the volume and range of damaged data, which is then restored as zeros. With None, damage is an error."""


def warning_of_loss(task: TaskRecorder, lost: Lost) -> Lost:
    """Return a callback like ``lost`` that also gives the task a warning."""
    if lost is None:
        return None

    def warn_and_report(volume: str, damaged: Range) -> None:
        task.warn("damaged parts of the backup were restored as zeros")
        lost(volume, damaged)

    return warn_and_report


class VolumeUpload:
    """Uploads from one opened backup. ``progress`` receives the bytes sent so far. Methods raise `PlasmaError`."""

    def __init__(
        self,
        client: Client,
        reader: ChunkReader,
        tls: TlsFiles | None,
        progress: Callable[[int], None] = lambda _: None,
        lost: Lost = None,
    ) -> None:
        self.client, self.reader, self.tls = client, reader, tls
        self.sizes = {volume: file.size_bytes for volume, file in reader.manifest.files.items()}
        self._progress, self._lost = progress, lost

    def report_to(self, task: TaskRecorder) -> None:
        """Also report progress and damage to a task."""
        self._progress, self._lost = task.tee_bytes(self._progress), warning_of_loss(task, self._lost)

    @contextlib.asynccontextmanager
    async def for_new_vm(self, spec: VmSpec) -> AsyncIterator[tuple[VmSpec, Txn]]:
        """Yield ``spec`` with the uploaded volumes, and a transaction that the block must commit with the new VM."""
        servers = (await image_servers(self.client, spec.pool, self.tls))[spec.pool]
        deleted = {volume.name for volume in spec.volumes if volume.deleted}
        content = self._content({volume: volume for volume in self.sizes if volume not in deleted})
        async with upload_for_new_vm(self.client, spec, servers, content) as uploaded:
            yield uploaded

    @contextlib.asynccontextmanager
    async def as_snapshot_of(self, spec: VmSpec, volumes: Mapping[str, str]) -> AsyncIterator[Snapshot]:
        """Yield a temporary snapshot of an existing VM. ``volumes`` maps its volumes to those of the backup."""
        _, copies = await find_copies(self.client, spec)
        servers = (await image_servers(self.client, spec.pool, self.tls))[spec.pool]
        if not (primary := [each for each in servers if each.server == copies.server]):
            raise ImageRefused(f"the storage server {copies.server} is offline")
        async with contextlib.AsyncExitStack() as stack:
            async with upload_snapshot(primary[0], spec, self._content(volumes)) as uploaded:
                lease = await stack.enter_async_context(self.client.lease(LEASE_S))
                snapshot = msgspec.structs.replace(uploaded, name=temporary_name(lease.id))
                await self.client.put(snapshot.key, msgspec.json.encode(snapshot))
            try:
                yield snapshot
            finally:
                with contextlib.suppress(NoSuchSnapshot):  # The lease may have expired.
                    await delete_snapshot(self.client, spec.name, snapshot.name)

    def _content(self, volumes: Mapping[str, str]) -> SnapshotData:
        manifest = self.reader.manifest
        return SnapshotData(
            sizes={volume: self.sizes[saved] for volume, saved in volumes.items()},
            data_bytes=sum(manifest.files[saved].data_bytes for saved in volumes.values()),
            writes=self._writes(volumes),
            name_prefix="restore",
            description=f"temporary, from a backup of {manifest.source}",
        )

    async def _writes(self, volumes: Mapping[str, str]) -> AsyncIterator[Write]:
        sent_bytes = 0
        for volume, saved in volumes.items():
            lost = None if self._lost is None else functools.partial(self._lost, saved)
            async for ranges, data in self.reader.read_allocated(saved, lost):
                yield WriteExtents(volume=volume, extents=tuple(ranges)), data
                self._progress(sent_bytes := sent_bytes + len(data))
