"""Requests to upload, list and delete the images of a pool."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import ClientError
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.vmc.model.records import POOLS, decode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.image_sharing import is_shared, read_catalog
from plasmacloud.vmc.service.images import (
    default_cloud_init,
    delete_everywhere,
    image_servers,
    import_file,
    list_everywhere,
    until_known,
)
from plasmacloud.vmc.service.importing.ova import Appliance
from plasmacloud.vmc.service.record_changes import watching
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.storage.shared.images.formats import image_of_file
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused, ImportImage

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

DEFAULT_MAX_BYTES: Final = 100 << 30
_UNLISTED_S: Final = 5.0


class ImageUpload(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an upload. ``size_bytes`` is 0 if it is unknown, and ``max_bytes`` limits each unpacked image."""

    name: str
    pool: str = "default"
    size_bytes: int = 0
    sha256: str = ""
    replace: bool = False
    data_disk: bool = False
    no_cloud_init: bool = False
    max_bytes: int = DEFAULT_MAX_BYTES


class UploadedImages(msgspec.Struct, frozen=True):
    """The images that an uploaded file has become. An OVA can have several, and describes an ``appliance``."""

    images: tuple[ImageInfo, ...]
    appliance: Appliance | None = None


class ListedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image of a pool. ``problem`` says why it is unusable, and ``missing_at`` lists the servers that lack it."""

    name: str
    pool: str
    format: str
    file_bytes: int
    needs_uefi: bool
    problem: str | None
    missing_at: list[str]
    shared: bool = False


class ImageSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change of an image's settings. With ``shared``, all projects can use an image of ``default``."""

    shared: bool | msgspec.UnsetType = msgspec.UNSET


async def upload_image(
    client: "Client", upload: ImageUpload, data: AsyncIterator[bytes], tls: "TlsFiles | None"
) -> UploadedImages:
    """Import a file into all servers of a pool, and return when it can be launched. Raises `ImageRefused`."""
    places = (await image_servers(client, upload.pool, tls))[upload.pool]
    request = ImportImage(
        name=upload.name,
        size_bytes=upload.size_bytes,
        sha256=upload.sha256,
        replace=upload.replace,
        must_boot=not upload.data_disk,
        cloud_init=not (upload.data_disk or upload.no_cloud_init)
        and await default_cloud_init(client, upload.pool, upload.name),
    )
    async with recording(client, "upload", upload.name, "image") as task:
        task.expect(upload.size_bytes)
        imported = await import_file(places, request, task.counting(data), upload.max_bytes)
        for image in imported.images:
            await until_known(client, upload.pool, image.name, image)
        task.result = f"uploaded to the pool {upload.pool}"
    return UploadedImages(imported.images, imported.appliance)


async def list_images(client: "Client", pool: str, tls: "TlsFiles | None") -> list[ListedImage]:
    """Return the images of one pool, or of all if ``pool`` is empty. Raises `ImageRefused`."""
    servers = await image_servers(client, pool, tls)
    found = [image for name, places in servers.items() for image in merge_listings(name, await list_everywhere(places))]
    catalog = await read_catalog(client)
    return [msgspec.structs.replace(it, shared=is_shared(catalog, it.pool, it.name)) for it in found]


def merge_listings(pool: str, by_server: Mapping[str, tuple[ImageInfo, ...]]) -> list[ListedImage]:
    """Return one entry for each image that any server of the pool has, sorted by name."""
    found: dict[str, ListedImage] = {}
    for address, images in by_server.items():
        for image in images:
            new = ListedImage(
                name=image.name,
                pool=pool,
                format=image.format,
                file_bytes=image.file_bytes,
                needs_uefi=image.needs_uefi,
                problem=image.problem or None,
                missing_at=[*by_server],
            )
            found.setdefault(image.name, new).missing_at.remove(address)
    return [found[name] for name in sorted(found)]


async def _vms_that_need(client: "Client", name: str, pool: str) -> list[str]:
    """Return the VMs that have never started, and whose disks are to be created from this image."""
    return [
        vm.name
        for vm in (await read_inventory(client)).vms.values()
        if vm.spec
        and vm.spec.pool == pool
        and not vm.highest_generation
        and image_of_file(name) in map(image_of_file, (vm.spec.image, *(volume.image for volume in vm.spec.volumes)))
    ]


async def delete_image(
    client: "Client", name: str, pool: str, tls: "TlsFiles | None", *, force: bool, actor: Actor = UNRESTRICTED
) -> None:
    """Delete an image. Without ``force``, refuse if a VM still needs it. Raises `ImageRefused`."""
    places = (await image_servers(client, pool, tls))[pool]
    if not force and (needing := await _vms_that_need(client, name, pool)):
        who = next((f"VM {vm}" for vm in needing if actor.may("vm.read", vm)), "a VM of another project")
        hint = "start or delete the VM first, or use --force"
        raise ImageRefused(f"{who} still needs image {name} to create its disk", hint=hint)
    await delete_everywhere(places, name)
    await _until_unlisted(client, pool, name)


async def _until_unlisted(client: "Client", pool: str, name: str) -> None:
    """Wait until the pool's record has no file of this name. An import that follows would trust the outdated entry."""
    with contextlib.suppress(TimeoutError, ClientError):  # The image is deleted even if the wait fails.
        async with asyncio.timeout(_UNLISTED_S), watching(client, POOLS + pool) as changed:
            while (record := (await client.get(POOLS + pool)).first) is not None:
                if name not in decode_record(record.value, PoolRecord).image_bytes:
                    return
                await changed()
