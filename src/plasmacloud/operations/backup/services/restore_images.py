"""Temporary images, which carry a restored VM's data if the backup or a storage server is of an earlier release."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.authorization.projects import project_of, qualify, short_name
from plasmacloud.common.authorization.records import DEFAULT_PROJECT
from plasmacloud.operations.backup.chunks.reader import ChunkReader
from plasmacloud.operations.backup.coverage import RESTORE_PREFIX
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.images import delete_everywhere, image_servers, import_everywhere, until_known
from plasmacloud.vmc.storage.images.protocol import PART_BYTES, ImportImage


async def import_volumes(
    client: Client,
    reader: ChunkReader,
    spec: VmSpec,
    tls: TlsFiles | None,
    progress: Callable[[int], None] = lambda _: None,
) -> VmSpec:
    """Upload each volume as an image, and return ``spec`` with these images. Raises `PlasmaError`."""
    files, root = reader.manifest.files, image_name(spec.name)
    images = {
        volume: qualify(f"{short_name(root)}.{number}", spec.project) if volume else root
        for number, volume in enumerate(sorted(files))
    }
    known = {each.name: each for each in spec.volumes}
    volumes = [
        volume.copied_from(images[volume.name], max(volume.size_bytes, files[volume.name].size_bytes))
        for volume in [known.pop(name, records.Volume(name=name)) for name in images if name != ROOT]
        if not volume.deleted
    ]
    spec = replace(spec, image=root, volumes=tuple(each for each in (*volumes, *known.values()) if not each.deleted))
    if spec.project != DEFAULT_PROJECT:  # A quota needs the size, which the pool may not have reported yet.
        spec = replace(spec, disk_bytes=max(spec.disk_bytes, files[ROOT].size_bytes))
    done_bytes = 0

    def tell(sent_bytes: int) -> None:
        progress(done_bytes + sent_bytes)

    try:
        for volume, image in images.items():
            if image in restore_images_of(spec):
                request = ImportImage(
                    name=image, must_boot=False, raw=True, size_bytes=files[volume].size_bytes, temporary=True
                )
                await import_image(client, spec.pool, tls, request, reader.read(volume), tell)
                done_bytes += files[volume].size_bytes
    except BaseException:
        await delete_images(client, spec, tls)
        raise
    return spec


def restore_images_of(spec: VmSpec) -> list[str]:
    """Return the temporary images from which a restored VM's volumes are created."""
    if not spec.image.startswith(RESTORE_PREFIX):
        return []
    stem = f"{short_name(spec.image)}."
    return [spec.image, *(volume.image for volume in spec.volumes if volume.image.startswith(stem))]


async def delete_images(client: Client, spec: VmSpec, tls: TlsFiles | None) -> None:
    """Delete a restored VM's temporary images, as far as that is possible now."""
    for image in restore_images_of(spec):
        with contextlib.suppress(PlasmaError):
            await delete_everywhere((await image_servers(client, spec.pool, tls))[spec.pool], image)


def image_name(vm: str) -> str:
    return qualify(f"{RESTORE_PREFIX}{short_name(vm)}-{secrets.token_hex(3)}", project_of(vm))


async def import_image(
    client: Client,
    pool: str,
    tls: TlsFiles | None,
    request: ImportImage,
    data: AsyncIterator[bytes],
    progress: Callable[[int], None],
) -> None:
    image = await import_everywhere((await image_servers(client, pool, tls))[pool], request, data, progress)
    await until_known(client, pool, request.name, image)


async def file_parts(file: Path) -> AsyncIterator[bytes]:
    with await asyncio.to_thread(file.open, "rb") as source:
        while part := await asyncio.to_thread(source.read, PART_BYTES):
            yield part
