"""Answers the requests of `protocol` for a built-in pool's images and snapshots."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, Protocol

from plasmacloud.base.address import Address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import ImageServer
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.images.unbootable import UnbootableImages
from plasmacloud.vmc.storage.shared.images.formats import VOLUME_ENDING, ImageError
from plasmacloud.vmc.storage.shared.images.importing import check_name_has_no_suffix, receive_file
from plasmacloud.vmc.storage.shared.images.listener import serving_requests
from plasmacloud.vmc.storage.shared.images.protocol import (
    NOT_HERE,
    Answer,
    DeleteImage,
    ImageInfo,
    ImageRefused,
    ImportImage,
    InspectImage,
    ListImages,
    ReadImage,
    ReceiveRounds,
    Request,
    SaveImage,
    SendRounds,
    SiteRequest,
    SnapshotRequest,
    check_image_name,
)
from plasmacloud.vmc.storage.shared.images.provisioning import find_image, is_built_in, list_images
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, Verifier, clone_file
from plasmacloud.vmc.storage.shared.tls import PoolTls

_CONFLICT: Final = "the servers have different files of this name; import the right one with --replace"


log = get_logger("pool")


SiteHandler = Callable[[SiteRequest, Session], Awaitable[None]]


class SnapshotHandler(Protocol):
    """Answers the requests that concern disks and their snapshots."""

    async def handle(self, request: SnapshotRequest, session: Session) -> None:
        """Do everything but send the last response. Raises `PlasmaError` and `OSError`."""


@contextlib.asynccontextmanager
async def receiving_images(
    client: Client,
    pool: str,
    directory: Path,
    qemu: Qemu,
    *,
    listen: Address,
    advertise: Address,
    tls: ServerTls | None = None,
    peer_tls: PoolTls | None = None,
    name: str = "",
    snapshots: SnapshotHandler | None = None,
    stored: Verifier | None = None,
    sites: SiteHandler | None = None,
) -> AsyncIterator[None]:
    """Serve image requests until the block ends. Port 0 means any free port, and ``tls=None`` means plaintext.

    ``name`` is the name of this storage server. Raises `ConfigError`.
    """
    catalog = ImageCatalog(client, pool, directory, Peers(client, pool, name, peer_tls or PoolTls()), stored)
    handler = _RequestHandler(catalog, qemu, snapshots, sites)
    record = ImageServer(pool=pool, address="", server=name)
    async with serving_requests(client, record, handler.answer, listen=listen, advertise=advertise, tls=tls):
        following = asyncio.create_task(catalog.follow())
        try:
            yield
        finally:
            await cancel_all(following)


class _RequestHandler:
    """Answers requests from the pool's directory."""

    def __init__(
        self, catalog: ImageCatalog, qemu: Qemu, snapshots: SnapshotHandler | None, sites: SiteHandler | None = None
    ) -> None:
        self._sites = sites
        self._catalog = catalog
        self._directory = catalog.directory
        self._qemu = qemu
        self._scanner = UnbootableImages(catalog.directory)
        self._scanning = asyncio.Lock()
        self._snapshots = snapshots

    async def answer(self, request: Request, session: Session) -> Answer:
        match request:
            case ListImages():
                return Answer(images=await self._describe(*list_images(self._directory)))
            case DeleteImage(name=name):
                if is_built_in(self._directory, name):
                    raise ImageRefused(f"the image {name} is built in and cannot be deleted")
                await self._catalog.delete(check_image_name(name))
                log.info("deleted an image", image=name)
            case InspectImage():
                raise ImageRefused("only a pool in Ceph can adopt an RBD image", hint="choose one with --pool")
            case ReadImage(name=name):
                check_image_name(name)
                await session.serve_volumes(self._catalog.open(request))
            case ImportImage() | SaveImage():
                return Answer(images=(await self._add(request, session),))
            case SendRounds() | ReceiveRounds():
                if self._sites is None:
                    raise ImageRefused(NOT_HERE)
                await self._sites(request, session)
            case _ if self._snapshots is None:
                raise ImageRefused(NOT_HERE)
            case _:
                await self._snapshots.handle(request, session)
        return Answer()

    async def _add(self, request: ImportImage | SaveImage, session: Session) -> ImageInfo:
        if isinstance(request, ImportImage):
            await _receive_image(self._catalog, self._qemu, request, session)
        else:
            await self._save(request, session)
        (image,) = await self._describe(request.name)
        log.info("imported an image", image=image.name, format=image.format, bytes=image.file_bytes)
        return image

    async def _save(self, request: SaveImage, session: Session) -> None:
        _check_new_name(self._catalog, request.name, replace=request.replace)
        source = SnapshotFiles(self._directory.parent).path(request.id, request.volume)
        with self._catalog.draft(request.name) as draft:
            progress = CopyProgress()
            await session.reporting(clone_file(source, draft, progress, self._catalog.verifier), progress)
            await self._catalog.add(request.name, draft, VOLUME_ENDING, secrets.token_hex(16), replace=request.replace)

    async def _describe(self, *names: str) -> tuple[ImageInfo, ...]:
        async with self._scanning:
            unbootable = await asyncio.to_thread(self._scanner.scan)
            return await asyncio.to_thread(lambda: tuple(self._info(name, unbootable.get(name, "")) for name in names))

    def _info(self, name: str, unbootable: str) -> ImageInfo:
        if is_built_in(self._directory, name):
            return ImageInfo(name=name, format="built in")
        try:
            image = find_image(self._directory, name)
        except ImageError as error:
            return ImageInfo(name=name, problem=str(error))
        return ImageInfo(
            name=name,
            format="iso" if image.is_iso else image.format,
            file_bytes=image.path.stat().st_size,
            problem=_CONFLICT if name in self._catalog.conflicts else "" if image.is_iso else unbootable,
            needs_uefi=name in self._scanner.uefi_only,
        )


def _check_new_name(catalog: ImageCatalog, name: str, *, replace: bool) -> None:
    """Raise `ImageRefused` unless a new image may have this name."""
    check_name_has_no_suffix(name)
    catalog.check_free(name, replace=replace)


async def _receive_image(catalog: ImageCatalog, qemu: Qemu, wanted: ImportImage, session: Session) -> None:
    """Receive an image and add it to the catalog. Raises `PlasmaError`, `OSError` and the errors of `Session`."""
    _check_new_name(catalog, wanted.name, replace=wanted.replace)
    allowance = await catalog.allowance(wanted.name)
    with catalog.draft(wanted.name, VOLUME_ENDING if wanted.raw else "") as draft:
        image, version = await receive_file(draft, allowance, qemu, wanted, session)
        await catalog.add(
            wanted.name, draft, image.ending, version, replace=wanted.replace, counts=not wanted.temporary
        )
