"""Sends the allocated extents of a backup's volumes to the disk's primary, which replicates them.

The data arrives as a snapshot. The pool creates disks from it, or rolls them back to it, as it does with any other
snapshot: that work survives crashes and failovers, and the pool deletes the snapshot when nothing needs it any more.
"""

import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, put
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.operations.backup.chunks.extents import Range
from plasmacloud.operations.backup.chunks.reader import ChunkReader
from plasmacloud.operations.backup.services.restore_images import delete_images, import_volumes
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.snapshots import Snapshot, imported_snapshot_id, snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots.operations import delete_snapshot
from plasmacloud.vmc.storage.images.connection import Connection, ImageEndpoint
from plasmacloud.vmc.storage.images.protocol import ImageRefused, ImportSnapshot, WriteExtents
from plasmacloud.vmc.storage.placement import Placement

Lost = Callable[[str, Range], None] | None
"""Receives the volume and range of damaged data, which is then restored as zeros. With None, damage is an error."""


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

    @contextlib.asynccontextmanager
    async def for_new_vm(self, spec: VmSpec) -> AsyncIterator[tuple[VmSpec, Txn]]:
        """Yield ``spec`` with the uploaded volumes, and a transaction that the block must commit with the new VM."""
        servers = (await image_servers(self.client, spec.pool, self.tls))[spec.pool]
        if not all(server.imports_snapshots for server in servers):
            spec = await import_volumes(self.client, self.reader, spec, self.tls, self._progress)
            try:
                yield spec, Txn()
            except (vm_service.VmError, ConfigError, NetworkError):
                await delete_images(self.client, spec, self.tls)
                raise
            return
        deleted = {volume.name for volume in spec.volumes if volume.deleted}
        sizes = {volume: size for volume, size in self.sizes.items() if volume not in deleted}
        primary = await self._future_primary(_created_from(spec, imported_snapshot_id(""), sizes), servers)
        async with self._uploaded(primary, spec, {volume: volume for volume in sizes}) as snapshot:
            record = put(snapshot.key, msgspec.json.encode(replace(snapshot, deleted=True)))
            yield _created_from(spec, snapshot.id, sizes), Txn().then(record)

    @contextlib.asynccontextmanager
    async def as_snapshot_of(self, spec: VmSpec, volumes: Mapping[str, str]) -> AsyncIterator[Snapshot]:
        """Yield a temporary snapshot of an existing VM. ``volumes`` maps its volumes to those of the backup."""
        _, copies = await find_copies(self.client, spec)
        servers = (await image_servers(self.client, spec.pool, self.tls))[spec.pool]
        if not (primary := [each for each in servers if each.server == copies.server and each.imports_snapshots]):
            raise ImageRefused(f"the storage server {copies.server} is offline or runs an earlier release")
        async with self._uploaded(primary[0], spec, volumes) as snapshot:
            await self.client.put(snapshot.key, msgspec.json.encode(snapshot))
        try:
            yield snapshot
        finally:
            await delete_snapshot(self.client, spec.name, snapshot.name)

    async def _future_primary(self, spec: VmSpec, servers: Sequence[ImageEndpoint]) -> ImageEndpoint:
        """Return the server that will create the new disk, and send it to the other replicas."""
        current = (await vm_service.read_allocator(self.client, spec.project)).placement
        vms = {**current.inventory.vms, spec.name: Vm(name=spec.name, spec=spec)}
        placement = Placement(replace(current.inventory, vms=vms), current.places)
        ranked = [server for name in placement.order(spec.name) for server in servers if server.server == name]
        return (ranked or servers)[0]

    @contextlib.asynccontextmanager
    async def _uploaded(
        self, target: ImageEndpoint, spec: VmSpec, volumes: Mapping[str, str]
    ) -> AsyncIterator[Snapshot]:
        """Yield the record of an uploaded snapshot. The server deletes its files unless the block stores it."""
        holders, files = (target.server,), self.reader.manifest.files
        request = ImportSnapshot(
            id=imported_snapshot_id(holders[0]),
            sizes={volume: self.sizes[saved] for volume, saved in volumes.items()},
            data_bytes=sum(extent[1] for saved in volumes.values() for extent in files[saved].extents),
        )
        async with Connection(target) as connection:
            sent_bytes = 0

            async def send(message: msgspec.Struct, data: bytes = b"") -> None:
                await connection.say(msgspec.json.encode(message) + b"\n" + data)

            await send(request)
            for volume, saved in volumes.items():
                lost = None if self._lost is None else functools.partial(self._lost, saved)
                async for ranges, data in self.reader.read_allocated(saved, lost):
                    await send(WriteExtents(volume=volume, extents=tuple(ranges)), data)
                    self._progress(sent_bytes := sent_bytes + len(data))
            await send(WriteExtents())
            yield Snapshot(
                id=request.id,
                name=f"restore-{request.id[-8:]}",
                description=f"temporary, from a backup of {self.reader.manifest.source}",
                uuid=spec.uuid,
                disk=spec.disk,
                pool=spec.pool,
                taker=holders[0],
                sizes=request.sizes,
                servers=holders,
                holders=holders,
                created_ns=time.time_ns(),
            )


def _created_from(spec: VmSpec, snapshot_id: str, sizes: Mapping[str, int]) -> VmSpec:
    restored = [
        Volume(name=name, size_bytes=size_bytes, image=snapshot_image(snapshot_id, name))
        for name, size_bytes in sorted(sizes.items())
        if name != ROOT
    ]
    return replace(
        spec,
        image=snapshot_image(snapshot_id, ROOT),
        disk_bytes=max(spec.disk_bytes, sizes[ROOT]),
        volumes=(*restored, *(each for each in spec.volumes if each.name not in sizes and not each.deleted)),
    )
