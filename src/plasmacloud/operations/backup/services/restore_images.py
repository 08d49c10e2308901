"""Temporary images, which carry a restored VM's data if the backup is a single file of release 0.2.0."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.authorization.projects import project_of, qualify, short_name
from plasmacloud.operations.backup.coverage import RESTORE_PREFIX
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.images import delete_everywhere, image_servers, import_everywhere, until_known
from plasmacloud.vmc.storage.images.protocol import PART_BYTES, ImportImage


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
