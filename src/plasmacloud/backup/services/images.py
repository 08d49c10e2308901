"""Backups of a pool's images. An image is read only if its version differs from the one in the last backup."""

import itertools
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.services.outcome import Outcome
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.client import cut
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.origins import RESTORE_PREFIX
from plasmacloud.vmc.service.image_sharing import is_shared, read_catalog, set_shared
from plasmacloud.vmc.service.images import download_image, image_servers, import_everywhere, list_everywhere
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused, ImportImage

_UNREADABLE: Final = "no online storage server can read this image"
_SHARED: Final = "shared"
"""A file's header. Releases up to 0.7.0 did not write it, and shared all images of the project ``default``."""

log = get_logger("backup")


class ImageSource:
    """Backs up the images of one pool."""

    kind = "images"

    def __init__(self, pool: str, tls: TlsFiles | None) -> None:
        self.below = f"images/{pool}"
        self._pool, self._tls = pool, tls

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        places = (await image_servers(client, self._pool, self._tls))[self._pool]
        expected = await _cataloged(client, self._pool)
        there = await list_everywhere(places)
        images = {each.name: each for listed in there.values() for each in listed if _is_kept(each)}
        # The directory may hold files that have never been usable images.
        unusable = {each.name for listed in there.values() for each in listed} - set(writer.previous.files)
        absent = (expected.keys() & await _cataloged(client, self._pool)) - images.keys() - unusable
        catalog = await read_catalog(client)
        files, unreadable = {}, dict.fromkeys(sorted(absent), _UNREADABLE)
        for name, image in sorted(images.items()):
            having = [place for place in places if image in there[place.address]]
            version, file = expected.get(name, ""), writer.base.files.get(name) if writer.base else None
            if file is None or not version or file.version != _stamp(version, image):
                file = await save_image(having, image, writer, version)
            if file is not None:
                sharing = {_SHARED: "yes" if is_shared(catalog, self._pool, name) else "no"}
                files[name] = msgspec.structs.replace(file, headers=file.headers | sharing)
            else:
                unreadable[name] = _UNREADABLE
        return await writer.finish(Manifest(source=self.below, unreadable=unreadable), files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: an image is only its bytes."""


async def _cataloged(client: Client, pool: str) -> dict[str, str]:
    """Return the current version of each image."""
    prefix = f"{IMAGES}{pool}/"
    entries = {kv.key.decode().removeprefix(prefix): kv.value for kv in await client.get(prefix, prefix=True)}
    versions = {name: msgspec.json.decode(entry, type=CatalogEntry).version for name, entry in entries.items()}
    return {name: version for name, version in versions.items() if version and not name.startswith(RESTORE_PREFIX)}


def _stamp(version: str, image: ImageInfo) -> str:
    return f"{version}:{image.format}:{image.file_bytes}"


async def save_image(
    places: list[ImageEndpoint], image: ImageInfo, writer: ChunkWriter, version: str = ""
) -> StoredFile | None:
    """Store an image from the first server that can read all of it. Return None if there is no such server.

    A server may still have an earlier file, so the result has a version only if the server has confirmed ``version``.
    """
    for wanted, place in itertools.product(dict.fromkeys((version, "")), places):
        size_bytes, extents = 0, []
        try:
            async for piece in cut(download_image([place], image.name, wanted), CHUNK_BYTES):
                extents += await writer.add(size_bytes, piece)
                size_bytes += len(piece)
                await writer.end_chunk()
        except ImageRefused as error:
            log.warning(
                "cannot read an image for its backup", image=image.name, server=place.address, reason=str(error)
            )
        else:
            return StoredFile(size_bytes, extents, wanted and _stamp(wanted, image), {"format": image.format})
    return None


async def restore_images(
    client: Client, reader: ChunkReader, pool: str, tls: TlsFiles | None, say: Callable[[str], None]
) -> Outcome:
    """Import the backed-up images into the servers that lack them, continuing after errors. Raises `PlasmaError`."""
    places = (await image_servers(client, pool, tls))[pool]
    there, outcome = await list_everywhere(places), Outcome(missing=dict(reader.manifest.unreadable))
    known = await _cataloged(client, pool)
    for name, file in reader.manifest.files.items():
        if lacking := [place for place in places if name not in {each.name for each in there[place.address]}]:
            say(f"restoring the image {name}")
            request = ImportImage(name=name, must_boot=False, restored=True, raw=file.headers["format"] == "raw")
            try:
                await import_everywhere(lacking, request, reader.read(name), lambda _: None)
                was_shared = file.headers.get(_SHARED, "yes") == "yes" and project_of(name) == DEFAULT_PROJECT
                if was_shared and name not in known:  # Otherwise the catalog's setting is newer.
                    await set_shared(client, pool, name, shared=True)
            except PlasmaError as error:
                outcome.missing[name] = str(error)
            else:
                outcome.restored += 1
    return outcome


def _is_kept(image: ImageInfo) -> bool:
    return bool(image.file_bytes) and not image.name.startswith(RESTORE_PREFIX)
