"""Answers the requests that take, read and upload snapshots, and that read a disk for a backup or an export."""

import asyncio
import contextlib
import errno
import functools
import secrets
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.snapshots import SNAPSHOT_ID
from plasmacloud.vmc.storage.rbd.data.calls import call, connected, entered
from plasmacloud.vmc.storage.rbd.data.library import Library, LibraryRecord
from plasmacloud.vmc.storage.rbd.data.reading import open_source
from plasmacloud.vmc.storage.rbd.data.snapshot_records import find_snapshot, open_snapshot, swap_snapshot
from plasmacloud.vmc.storage.rbd.data.snapshots import marker_name, saved_volumes, take_snapshot
from plasmacloud.vmc.storage.rbd.data.writing import check_space
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import Fenced, RbdImage, RbdSnapshot
from plasmacloud.vmc.storage.shared.ceph.librados import CephError
from plasmacloud.vmc.storage.shared.ceph.librbd import Image, create_image
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.chunks import sparse_parts
from plasmacloud.vmc.storage.shared.disks.usage import Usage
from plasmacloud.vmc.storage.shared.images.importing import UPLOAD_IDLE_S, check_intact, receive_writes
from plasmacloud.vmc.storage.shared.images.pipeline import Batch
from plasmacloud.vmc.storage.shared.images.protocol import (
    Answer,
    CheckRollback,
    DiskNotHere,
    DiskTakenAway,
    FindUpload,
    ImageRefused,
    ImportSnapshot,
    ReadDisk,
    ReadSnapshot,
    SnapshotRequest,
    TakeSnapshot,
    WriteExtents,
)
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.snapshot_records import reserve_snapshot

_CAPTURE_S: Final = 50.0
"""A host thaws a guest's file systems after a minute, so a later snapshot would not be quiesced."""
_SPACE_CHECK_BYTES: Final = 256 << 20
"""An import may not know in advance how much data it has."""

log = get_logger("pool")


class SnapshotRequests:
    """One server's handlers. Whatever a failed request leaves behind is deleted by the cleanup."""

    def __init__(self, pool: RbdPool, library: Library, usage: Usage) -> None:
        self._pool, self._library, self._usage = pool, library, usage
        self._naming = asyncio.Lock()

    async def handle(self, request: SnapshotRequest, session: Session) -> None:
        """Answer a request, except for its last response. Raises `PlasmaError` and the errors of `Session`."""
        if isinstance(request, FindUpload):
            return
        if isinstance(request, ReadDisk):
            await self._read_disk(request, session)
            return
        if not SNAPSHOT_ID.fullmatch(request.id):
            raise ImageRefused(f"{request.id!r} is not a valid snapshot ID")
        with self._usage.using(request.id):
            match request:
                case TakeSnapshot():
                    await self._take(request, session)
                case ImportSnapshot():
                    await self._receive(request, session)
                case ReadSnapshot() | CheckRollback():
                    snapshot = await find_snapshot(self._pool, request.id)
                    async with connected(self._pool.config) as ceph, open_snapshot(ceph, snapshot) as source:
                        if isinstance(request, ReadSnapshot):
                            await session.serve_volumes(source)

    async def _capture(self, name: str, snapshot_id: str, template: RbdSnapshot) -> RbdSnapshot:
        if (disk := self._pool.disks.get(name)) is None:
            raise DiskNotHere
        try:
            async with asyncio.timeout(_CAPTURE_S), disk.lock:
                # librbd can wait for one image's lock forever, and the guest cannot write to the others meanwhile.
                with disk.fenced_after(_CAPTURE_S):
                    return await take_snapshot(disk, snapshot_id, template)
        except TimeoutError:
            hint = "check Ceph's health with `plasma pool list`, and try again"
            raise ImageRefused(f"Ceph did not take the snapshot within {_CAPTURE_S:.0f} s", hint=hint) from None
        except (Fenced, CephError) as error:
            if isinstance(error, Fenced) or error.errno == errno.ESHUTDOWN:
                raise DiskTakenAway from error  # The client repeats its request to the next primary.
            raise

    async def _take(self, request: TakeSnapshot, session: Session) -> None:
        async with self._naming:
            reserved = await reserve_snapshot(self._pool.client, self._pool.server, request)
        taken = await self._capture(request.disk, request.id, RbdSnapshot(purpose="snapshot", volumes={}))
        session.check_connected()
        await session.respond(Answer())
        sizes = {volume: saved.image.size_bytes for volume, saved in taken.volumes.items()}
        complete = replace(reserved, sizes=sizes, holders=reserved.servers)
        if not await swap_snapshot(self._pool.client, reserved, complete):
            raise DiskTakenAway
        log.info("took a snapshot", disk=request.disk, snapshot=request.name)

    async def _read_disk(self, request: ReadDisk, session: Session) -> None:
        checkpoint, since = secrets.token_hex(8), request.since
        template = RbdSnapshot(purpose="checkpoint" if request.keep_checkpoint else "export", volumes={}, since=since)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._usage.using(checkpoint, since))
            await self._capture(request.disk, checkpoint, template)
            ceph = await stack.enter_async_context(connected(self._pool.config))
            look_up = functools.partial(saved_volumes, ceph, request.disk)
            source = await stack.enter_async_context(open_source(ceph, lambda: look_up(checkpoint)))
            if since:
                try:
                    base = await stack.enter_async_context(open_source(ceph, lambda: look_up(since)))
                    source.track_changes_since(base, marker_name(since))
                except PlasmaError as error:
                    log.info(
                        "a backup has lost its checkpoint, and reads all data", disk=request.disk, reason=str(error)
                    )
            await session.serve_volumes(source, checkpoint)

    async def _receive(self, request: ImportSnapshot, session: Session) -> None:
        await check_space(self._pool.ceph, request.data_bytes)
        async with self._library.drafting(request.id, request.sizes) as planned:
            images = await self._receive_volumes(planned, request.sizes, session)

            def complete(record: LibraryRecord) -> LibraryRecord:
                upload = replace(record.draft(request.id), images=images, is_complete=True)
                return replace(record, drafts=record.drafts | {request.id: upload})

            await self._library.update(complete)
            await session.respond(Answer())
            await session.receive(WriteExtents, UPLOAD_IDLE_S)  # The client stores the record before it disconnects.

    async def _receive_volumes(
        self, planned: dict[str, RbdImage], sizes: dict[str, int], session: Session
    ) -> dict[str, RbdImage]:
        async with connected(self._pool.config) as ceph, contextlib.AsyncExitStack() as stack:
            images = {}
            for volume, entry in planned.items():
                await call(create_image, ceph, entry.name, sizes[volume])
                images[volume] = await stack.enter_async_context(entered(open_owned(ceph, entry)))
            unchecked_bytes = 0
            async for batch in receive_writes(session, sizes):
                await call(_write, images[batch[0].volume], batch)
                if (unchecked_bytes := unchecked_bytes + sum(len(piece.data) for piece in batch)) >= _SPACE_CHECK_BYTES:
                    await check_space(ceph, _SPACE_CHECK_BYTES)
                    unchecked_bytes = 0
            for image in images.values():
                await call(image.flush)
            return {volume: await call(image.describe) for volume, image in images.items()}


def _write(image: Image, batch: Batch) -> None:
    for piece in batch:
        check_intact(piece)
        for offset, _, data in sparse_parts(piece.offset, piece.data):
            if data is not None:
                image.write(offset, data)
