"""Answers the requests of `protocol` for a built-in pool's images and snapshots."""

import asyncio
import contextlib
import os
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path, provenance_of
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.files.upload_link import link_upload
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.images.scanner import ImageScanner
from plasmacloud.vmc.storage.shared.images.catalog import listing
from plasmacloud.vmc.storage.shared.images.formats import VOLUME_ENDING
from plasmacloud.vmc.storage.shared.images.importing import receive_file
from plasmacloud.vmc.storage.shared.images.protocol import (
    Answer,
    DeleteImage,
    FeedDisk,
    ImageInfo,
    ImageRefused,
    ImportImage,
    InspectImage,
    IntegrityRequest,
    ListBadBlocks,
    ListImages,
    OfferReplica,
    ReadImage,
    ReceiveRounds,
    Request,
    SaveImage,
    ScrubVolume,
    SendRounds,
    SiteRequest,
    SnapshotRequest,
    check_image_name,
)
from plasmacloud.vmc.storage.shared.images.provisioning import is_built_in
from plasmacloud.vmc.storage.shared.images.session import IDLE_S, Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress

_COPIES_AT_ONCE: Final = 2
"""The limit on copies to other servers. Refused servers ask those that have finished, so the sources multiply."""


IntegrityHandler = Callable[[IntegrityRequest, Session], Awaitable[Answer]]
SiteHandler = Callable[[SiteRequest, Session], Awaitable[None]]
SnapshotHandler = Callable[[SnapshotRequest, Session], Awaitable[None]]
"""A handler does everything but send the last response. It raises `PlasmaError` and `OSError`."""

log = get_logger("pool")


class ImageRequestHandler:
    """Answers requests from the pool's directory."""

    def __init__(
        self,
        catalog: ImageCatalog,
        qemu: Qemu,
        snapshots: SnapshotHandler,
        sites: SiteHandler,
        integrity: IntegrityHandler,
        feeders: Callable[[FeedDisk, Session], Awaitable[None]],
    ) -> None:
        self._feeders = feeders
        self._integrity = integrity
        self._sites = sites
        self._catalog = catalog
        self._directory = catalog.directory
        self._qemu = qemu
        self._scanner = ImageScanner(catalog.directory)
        self._scanning = asyncio.Lock()
        self._snapshots = snapshots
        self._sending = asyncio.Semaphore(_COPIES_AT_ONCE)

    async def answer(self, request: Request, session: Session) -> Answer:
        match request:
            case ListImages():
                return Answer(images=await self._list())
            case DeleteImage(name=name):
                if is_built_in(self._directory, name):
                    raise ImageRefused(f"the image {name} is built in and cannot be deleted")
                await self._catalog.delete(check_image_name(name))
                log.info("deleted an image", image=name)
            case InspectImage():
                raise ImageRefused("only a pool in Ceph can adopt an RBD image", hint="choose one with --pool")
            case ReadImage(name=name):
                check_image_name(name)
                await self._send(request, session)
            case ImportImage() | SaveImage():
                return Answer(images=(await self._add(request, session),))
            case ListBadBlocks() | OfferReplica() | ScrubVolume():
                return await self._integrity(request, session)
            case SendRounds() | ReceiveRounds():
                await self._sites(request, session)
            case FeedDisk():
                await self._feeders(request, session)
            case _:
                await self._snapshots(request, session)
        return Answer()

    async def _send(self, request: ReadImage, session: Session) -> None:
        if request.can_wait and self._sending.locked():
            raise ImageRefused("the servers that have it are busy with other copies")
        if request.can_wait:  # A server that has lost its power must not keep its turn for long.
            session.reader_idle_s = IDLE_S
        async with self._sending if request.can_wait else contextlib.nullcontext():
            with self._catalog.open(request).uncached() as source:
                await session.serve_volumes(source)

    async def _add(self, request: ImportImage | SaveImage, session: Session) -> ImageInfo:
        catalog, name = self._catalog, request.name
        catalog.check_free(name, replace=request.replace)
        if isinstance(request, ImportImage):
            allowance = await catalog.allowance(name)
            with catalog.draft(name, VOLUME_ENDING if request.raw else "") as draft:
                copy = await asyncio.to_thread(SharingCopy, draft, 0)
                image, version = await receive_file(draft, allowance, self._qemu, request, session, copy.write)
                await asyncio.to_thread(copy.finish)
                await catalog.add(
                    name,
                    draft,
                    image.ending,
                    version,
                    replace=request.replace,
                    cloud_init=request.cloud_init,
                )
        else:
            with catalog.draft(name) as draft:
                await session.reporting(self._copy_snapshot(request, draft, progress := CopyProgress()), progress)
                await catalog.add(
                    name,
                    draft,
                    VOLUME_ENDING,
                    secrets.token_hex(16),
                    replace=request.replace,
                    cloud_init=request.cloud_init,
                )
        deleted = ImageInfo(name=name, problem=f"there is no image {name!r}")
        info = next((each for each in await self._list() if each.name == name), deleted)
        log.info("imported an image", image=name, format=info.format, bytes=info.file_bytes)
        return info

    async def _copy_snapshot(self, request: SaveImage, draft: Path, progress: CopyProgress) -> None:
        """Fill an image's draft. No command could lift an image's mark, so unverified data is refused."""

        def link() -> bool:
            if provenance_of(source):
                raise ImageRefused("no image was saved, because the disk is unverified", hint=UNVERIFIED_ADVICE)
            if files.uploaded_file(snapshot_image(request.id, request.volume)) is None or not crc_path(source).exists():
                return False
            return not CrcFile(crc_path(source), mode=os.O_RDONLY).header().damage and link_upload(
                source, draft, "image"
            )

        source = (files := SnapshotFiles(self._directory.parent)).path(request.id, request.volume)
        if not await asyncio.to_thread(link):
            await self._catalog.verifier.clone(source, draft, 0, progress)

    async def _list(self) -> tuple[ImageInfo, ...]:
        async with self._scanning:
            images = listing(await asyncio.to_thread(self._scanner.scan))
        return await asyncio.to_thread(self._catalog.with_inbox, images)
