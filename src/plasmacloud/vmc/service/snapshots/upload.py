"""Uploads the data of volumes to one storage server, for a restore or an import.

The data arrives as a snapshot. The pool creates disks from it, or rolls them back to it, as it does with any other
snapshot: that work survives crashes and failovers, and the pool deletes the snapshot when nothing needs it any more.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, put
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.snapshots import Snapshot, imported_snapshot_id, snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.disk_reader import find_copies
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.pool_capacity import check_upload, judge_capacity
from plasmacloud.vmc.service.snapshots.operations import NoSuchSnapshot, Progress, delete_snapshot
from plasmacloud.vmc.service.vms import read_allocator
from plasmacloud.vmc.storage.shared.disks.placement import Placement
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import LEASE_S, temporary_name
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint, RemoteVolumes, ask
from plasmacloud.vmc.storage.shared.images.pipeline import transfer, without_zeros
from plasmacloud.vmc.storage.shared.images.protocol import (
    FindUpload,
    ImageRefused,
    ImportSnapshot,
    WriteExtents,
)
from plasmacloud.vmc.storage.shared.images.volume_io import SYNC_BYTES, CopyProgress

_FIND_S: Final = 10.0

Write = tuple[WriteExtents, bytes]


class SnapshotData(NamedTuple):
    """The content of a snapshot. The server refuses it at once if it has no space for ``data_bytes``.

    With a ``token`` that identifies them, ``writes`` is a function that yields the writes after a number of bytes.
    """

    sizes: dict[str, int]
    data_bytes: int
    writes: AsyncIterator[Write] | Callable[[int], AsyncIterator[Write]]
    name_prefix: str
    description: str
    token: str = ""
    volume_bytes: Mapping[str, int] = {}


@contextlib.asynccontextmanager
async def content_of_disk(
    disk: RemoteVolumes, volumes: Mapping[str, str], name_prefix: str, description: str, progress: Progress
) -> AsyncIterator[SnapshotData]:
    """Yield the data of an open disk for an upload. ``volumes`` maps the volumes of the upload to those of the disk."""
    disk.require_verified(volumes.values(), "it was not copied")
    extents = {volume: await disk.extents(source) for volume, source in volumes.items()}
    lengths = {volume: sum(length for _, length in each) for volume, each in extents.items()}
    total_bytes = sum(lengths.values())

    async def writes() -> AsyncGenerator[Write, None]:
        copying = CopyProgress(lambda it: progress(it.done_bytes, total_bytes))
        for volume, source in volumes.items():
            async for batch in without_zeros(disk.read_pieces(source, extents[volume]), copying.advance):
                ranges, crcs = (
                    tuple((it.offset, len(it.data)) for it in batch),
                    tuple(it.crcs for it in batch if it.crcs),
                )
                yield WriteExtents(volume=volume, extents=ranges, crcs=crcs), b"".join([it.data for it in batch])

    async with contextlib.aclosing(writes()) as stream:
        sizes = {volume: disk.sizes[source] for volume, source in volumes.items()}
        yield SnapshotData(sizes, total_bytes, stream, name_prefix, description, "", lengths)


@contextlib.asynccontextmanager
async def upload_for_new_vm(
    client: Client,
    spec: VmSpec,
    servers: Sequence[ImageEndpoint],
    content: SnapshotData,
    warn: Callable[[str], None] = lambda _: None,
) -> AsyncIterator[tuple[VmSpec, Txn]]:
    """Yield ``spec`` with the uploaded volumes, and a transaction that the block must commit with the new VM."""
    planned = created_from(spec, imported_snapshot_id(""), content.sizes)
    primary = await _future_primary(client, planned, servers, content.data_bytes, warn)
    started = await asyncio.gather(*(_find_upload(each, content) for each in servers))
    primary = next((server for server, upload in zip(servers, started, strict=True) if upload), primary)
    if not any(started):
        check_upload(
            (await read_allocator(client, spec.project)).placement, spec.pool, [primary.server], content.data_bytes
        )
    async with upload_snapshot(primary, spec, content) as snapshot:
        record = put(snapshot.key, msgspec.json.encode(replace(snapshot, deleted=True)))
        yield created_from(spec, snapshot.id, content.sizes), Txn().then(record)


@contextlib.asynccontextmanager
async def as_temporary_snapshot(
    client: Client, spec: VmSpec, tls: TlsFiles | None, content: SnapshotData, checkpoint: str = ""
) -> AsyncIterator[Snapshot]:
    """Yield the content as a snapshot of an existing VM, which ends with the block or with this process."""
    _, copies = await find_copies(client, spec)
    servers = (await image_servers(client, spec.pool, tls))[spec.pool]
    if not (primary := [each for each in servers if each.server == copies.server]):
        raise ImageRefused(f"the storage server {copies.server} is offline")
    placement = (await read_allocator(client, spec.project)).placement
    check_upload(placement, spec.pool, copies.complete, content.data_bytes)
    async with contextlib.AsyncExitStack() as stack:
        async with upload_snapshot(primary[0], spec, content) as uploaded:
            lease = await stack.enter_async_context(client.lease(LEASE_S))
            snapshot = replace(uploaded, name=temporary_name(lease.id), checkpoint=checkpoint)
            await client.put(snapshot.key, msgspec.json.encode(snapshot))
        try:
            yield snapshot
        finally:
            with contextlib.suppress(NoSuchSnapshot):  # The lease may have expired.
                await delete_snapshot(client, spec.name, snapshot.name)


@contextlib.asynccontextmanager
async def upload_snapshot(target: ImageEndpoint, spec: VmSpec, content: SnapshotData) -> AsyncIterator[Snapshot]:
    """Yield the record of an uploaded snapshot. The server deletes its files unless the block stores it."""
    snapshot_id = await _find_upload(target, content) or imported_snapshot_id(target.server)
    request = ImportSnapshot(
        id=snapshot_id,
        sizes=content.sizes,
        data_bytes=content.data_bytes,
        token=content.token,
        volume_bytes=dict(content.volume_bytes),
        drive_classes=spec.drive_classes,
    )
    async with Connection(target) as connection:
        accepted = await connection.ask(request)
        writes = content.writes(accepted.done_bytes) if callable(content.writes) else content.writes
        await transfer(writes, lambda write: connection.send(msgspec.json.encode(write[0]) + b"\n", write[1]))
        await connection.ask(WriteExtents())
        yield Snapshot(
            id=request.id,
            name=f"{content.name_prefix}-{request.id[-8:]}",
            description=content.description,
            uuid=spec.uuid,
            disk=spec.disk,
            pool=spec.pool,
            taker=target.server,
            sizes=request.sizes,
            servers=(target.server,),
            holders=(target.server,),
            created_ns=time.time_ns(),
        )


async def _find_upload(server: ImageEndpoint, content: SnapshotData) -> str:
    """Return the ID under which a server has the beginning of this content, or an empty string."""
    if content.token and content.data_bytes > SYNC_BYTES:
        with contextlib.suppress(ImageRefused, TimeoutError):
            return (await asyncio.wait_for(ask(server, FindUpload(token=content.token)), _FIND_S)).upload
    return ""


async def _future_primary(
    client: Client, spec: VmSpec, servers: Sequence[ImageEndpoint], data_bytes: int, warn: Callable[[str], None]
) -> ImageEndpoint:
    """Return the server that will create the new disk. Raises `PoolFull` if the pool would then refuse the VM."""
    current = (await read_allocator(client, spec.project)).placement
    judge_capacity(current, [spec])
    vms = {**current.inventory.vms, spec.name: Vm(name=spec.name, spec=spec)}
    placement = Placement(replace(current.inventory, vms=vms), current.places)
    ranked = [server for name in placement.order(spec.name) for server in servers if server.server == name]
    awaited = current.loads(spec.pool).awaited
    free = {name: it.free_bytes - awaited[name, ""] for name, it in current.places.active(spec.pool).items()}
    fitting = [server for server in ranked if server.shared or free.get(server.server, 0) >= data_bytes]
    if 0 < len(fitting) < min(len(ranked), placement.wanted(spec.name)):
        warn(f"warning: only {len(fitting)} of the replicas of {spec.name} will fit; see `plasma pool list`")
    return (fitting or ranked or servers)[0]


def created_from(spec: VmSpec, snapshot_id: str, sizes: Mapping[str, int]) -> VmSpec:
    """Return the spec with the uploaded volumes, or with blank ones if there is no ``snapshot_id``.

    A volume that was still to grow when it was read gets its new size.
    """
    images = {name: snapshot_id and snapshot_image(snapshot_id, name) for name in sizes}
    known = {volume.name: volume for volume in spec.volumes}
    uploaded = [
        volume.copied_from(images[volume.name], max(volume.size_bytes, sizes[volume.name]))
        for volume in (known.get(name, Volume(name=name)) for name in sorted(sizes.keys() - {ROOT}))
        if not volume.deleted
    ]
    return replace(
        spec,
        image=images[ROOT],
        disk_bytes=max(spec.disk_bytes, sizes[ROOT]),
        volumes=(*uploaded, *(each for each in spec.volumes if each.name not in sizes and not each.deleted)),
    )
