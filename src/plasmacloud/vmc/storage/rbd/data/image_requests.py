"""Answers the requests of `protocol` for an RBD pool's images, and passes on those for its snapshots."""

import contextlib
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.rbd.data.adoption import inspect_image
from plasmacloud.vmc.storage.rbd.data.calls import call, connected, entered
from plasmacloud.vmc.storage.rbd.data.library import BASE_SNAPSHOT, Library, LibraryRecord, StoredImage, read_library
from plasmacloud.vmc.storage.rbd.data.reading import open_source
from plasmacloud.vmc.storage.rbd.data.snapshot_records import find_snapshot, open_snapshot
from plasmacloud.vmc.storage.rbd.data.snapshot_requests import SnapshotRequests
from plasmacloud.vmc.storage.rbd.data.writing import create_copy
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import SavedVolume
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.images import protocol
from plasmacloud.vmc.storage.shared.images.allowance import ImageAllowance, read_allowance
from plasmacloud.vmc.storage.shared.images.catalog import check_new_name, listing, publish_entry, summarize
from plasmacloud.vmc.storage.shared.images.formats import HEAD_BYTES, VOLUME_ENDING, Image
from plasmacloud.vmc.storage.shared.images.importing import receive_file
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused, ImportImage, ReadImage, SaveImage
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN_NAMES, volume_size
from plasmacloud.vmc.storage.shared.images.qemu_img import convert_to_raw
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource, VolumeSource

_FILE: Final = "file"

log = get_logger("pool")


class ImageRequests:
    """One server's handlers. Methods raise `PlasmaError`, `OSError` and the errors of `Session`."""

    def __init__(self, pool: RbdPool, library: Library, snapshots: SnapshotRequests) -> None:
        self._pool, self._library, self._snapshots = pool, library, snapshots
        self._incoming = pool.directory / "incoming"
        shutil.rmtree(self._incoming, ignore_errors=True)

    async def answer(self, request: protocol.Request, session: Session) -> protocol.Answer:
        match request:
            case protocol.ListImages():
                return protocol.Answer(images=listing((await self._library.read()).summaries))
            case protocol.ImportImage():
                return protocol.Answer(images=(await self._receive(request, session),))
            case protocol.SaveImage():
                return protocol.Answer(images=(await self._save(request, session),))
            case protocol.ReadImage():
                await self._send(request, session)
            case protocol.DeleteImage():
                await self._delete(request.name)
            case protocol.SendRounds() | protocol.ReceiveRounds():
                raise ImageRefused(f"{request.vm} cannot be replicated in a Ceph pool; use rbd-mirror")
            case protocol.ListBadBlocks() | protocol.OfferReplica() | protocol.ScrubVolume():
                raise ImageRefused("Ceph verifies and repairs its own data", hint="see `ceph health detail`")
            case protocol.FeedDisk():
                raise ImageRefused("a Ceph pool cannot restore a disk live")
            case protocol.InspectImage():
                return await call(inspect_image, self._pool.ceph, request.name)
            case _:
                await self._snapshots.handle(request, session)
        return protocol.Answer()

    async def _receive(self, request: ImportImage, session: Session) -> ImageInfo:
        """Import a file. It passes through a local directory, where a confined QEMU without a key converts it."""
        allowance, progress = await self._check_new(request), CopyProgress()
        async with entered(self._scratch_directory()) as directory:
            path = directory / (request.name + (VOLUME_ENDING if request.raw else ""))
            image, version = await receive_file(path, allowance, self._pool.qemu, request, session)
            source = await session.reporting(self._convert(image), progress)
            kind = "iso" if image.is_iso else image.format
            parts = ROOT, _FILE if _FILE in source.sizes else ROOT
            storing = self._store(request, source, parts, kind, image.ending, version, progress)
            return await session.reporting(storing, progress)

    async def _save(self, request: SaveImage, session: Session) -> ImageInfo:
        """Make an image of a snapshot's volume."""
        allowance, progress = await self._check_new(request), CopyProgress()
        snapshot = await find_snapshot(self._pool, request.id)
        if request.volume not in snapshot.sizes:
            raise ImageRefused(f"there is no volume {request.volume!r}")
        allowance.check(snapshot.sizes[request.volume])
        async with connected(self._pool.config) as ceph, open_snapshot(ceph, snapshot) as source:
            parts = request.volume, request.volume
            storing = self._store(request, source, parts, "raw", VOLUME_ENDING, secrets.token_hex(16), progress)
            return await session.reporting(storing, progress)

    async def _send(self, request: ReadImage, session: Session) -> None:
        """Serve the file of an image as it was imported."""
        image = (await self._library.read()).find(request.name)

        def look_up() -> dict[str, SavedVolume]:
            is_current = read_library(ceph).find(request.name) == image
            if image is None or not is_current or request.version not in ("", image.version):
                raise ImageRefused(f"the image {request.name!r} does not exist, or has been replaced")
            return {ROOT: SavedVolume(replace(image.file, size_bytes=image.info.file_bytes))}

        async with connected(self._pool.config) as ceph, open_source(ceph, look_up) as source:
            await session.serve_volumes(source)

    async def _delete(self, name: str) -> None:
        """Delete an image. Ceph keeps its data for as long as a volume is a clone of it."""

        def remove(record: LibraryRecord) -> LibraryRecord:
            if (image := record.find(name)) is not None:
                return record.without_image(image.info.name)
            if name in BUILT_IN_NAMES:
                raise ImageRefused(f"the image {name} is built in and cannot be deleted")
            raise ImageRefused(f"there is no image {name!r}", hint="see `plasma image list`")

        await self._library.update(remove)
        await self._library.reconcile_catalog()
        log.info("deleted an image", image=name)

    @contextlib.contextmanager
    def _scratch_directory(self) -> Iterator[Path]:
        self._incoming.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._incoming) as directory:
            yield Path(directory)

    async def _check_new(self, request: ImportImage | SaveImage) -> ImageAllowance:
        _check_free(await self._library.read(), request)
        return await read_allowance(self._pool.client, self._library.catalog_prefix + request.name)

    async def _convert(self, image: Image) -> FileSource:
        if image.format == "raw":
            return FileSource({ROOT: image.path})
        raw = image.path.with_name(".converted.raw")
        await convert_to_raw(self._pool.qemu, image, raw, lambda _percent: None)
        return FileSource({ROOT: raw, _FILE: image.path})

    async def _store(
        self,
        request: ImportImage | SaveImage,
        source: VolumeSource,
        parts: tuple[str, str],
        kind: str,
        ending: str,
        version: str,
        progress: CopyProgress,
    ) -> ImageInfo:
        """Copy an image into Ceph and publish it. ``parts`` names the source's volumes with the disk and the file."""
        name, draft_id, (disk, file) = request.name, secrets.token_hex(8), parts
        if not source.sizes[disk]:
            raise ImageRefused("this image is empty")
        head = await source.read(disk, 0, min(HEAD_BYTES, source.sizes[disk]))
        info = ImageInfo(name=name, format=kind, file_bytes=source.sizes[file])
        info, _, unbootable = summarize(info, source.sizes[disk], head, f"the image {name}")
        async with self._library.drafting(draft_id, parts, name) as planned, connected(self._pool.config) as ceph:
            copies = {
                part: await create_copy(ceph, entry, volume_size(name, source.sizes[part], 0), source, part, progress)
                for part, entry in planned.items()
            }
            async with entered(open_owned(ceph, copies[disk])) as base:
                await call(base.create_snapshot, BASE_SNAPSHOT)
            image = StoredImage(
                info=info,
                base=copies[disk],
                file=copies[file],
                ending=ending,
                version=version,
                quota_bytes=info.file_bytes,
                unbootable=unbootable,
            )
            await self._publish(request, draft_id, image)
        log.info("imported an image", image=name, format=kind, bytes=info.file_bytes)
        return info

    async def _publish(self, request: ImportImage | SaveImage, draft_id: str, image: StoredImage) -> None:
        def add(record: LibraryRecord) -> LibraryRecord:
            _check_free(record, request)
            record.draft(draft_id)  # Another server may have begun to delete it.
            record = record.without_draft(draft_id, discard=False).without_image(request.name)
            return replace(record, images=record.images | {request.name: image})

        content = image.content._replace(cloud_init=request.cloud_init)
        await publish_entry(self._pool.client, self._library.catalog_prefix + request.name, content)
        await self._library.update(add)


def _check_free(record: LibraryRecord, request: ImportImage | SaveImage) -> None:
    check_new_name(request.name, lambda: request.name in record.images and not request.replace)
