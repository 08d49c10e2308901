"""Reads the VM backups of release 0.2.0, and restores them through temporary images.

Such a backup is one file: the root volume as qcow2, then the settings as JSON, then the JSON's length (8 bytes).
"""

import asyncio
import contextlib
import os
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.identity.projects import project_of, qualify, short_name
from plasmacloud.vmc.model.origins import RESTORE_PREFIX
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.service.images import delete_everywhere, image_servers, import_everywhere, until_known
from plasmacloud.vmc.storage.shared.images.formats import recognise
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES, ImportImage
from plasmacloud.vmc.storage.shared.images.qemu_img import convert_to_raw

T = TypeVar("T")


def take_settings(path: Path, kind: type[T]) -> T:
    """Read the settings from the end of a single-file backup and truncate them, leaving only the disk."""
    try:
        with path.open("rb+") as file:
            file.seek(-8, os.SEEK_END)
            length = int.from_bytes(file.read())
            end = file.seek(-8 - length, os.SEEK_END)
            saved = msgspec.json.decode(file.read(length), type=kind)
            file.truncate(end)
    except (OSError, ValueError, OverflowError) as error:
        raise StorageError(f"the file is not a VM backup: {error}") from None
    return saved


async def verify_disk(file: Path) -> None:
    """Convert the disk that `take_settings` has left, in its directory. Raises `PlasmaError`."""
    try:
        await convert_to_raw(find_qemu(), recognise(file), file.with_name("converted.raw"), lambda _: None)
    except OSError as error:
        raise StorageError(f"cannot convert the backup's disk: {error.strerror}") from error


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


async def import_disk(
    client: Client, spec: VmSpec, tls: TlsFiles | None, file: Path, progress: Callable[[int], None]
) -> None:
    """Upload the disk that `take_settings` has left as the VM's temporary image."""
    request = ImportImage(name=spec.image, must_boot=False, temporary=True)
    servers = (await image_servers(client, spec.pool, tls))[spec.pool]
    image = await import_everywhere(servers, request, _file_parts(file), progress)
    await until_known(client, spec.pool, spec.image, image)


async def _file_parts(file: Path) -> AsyncIterator[bytes]:
    with await asyncio.to_thread(file.open, "rb") as source:
        while part := await asyncio.to_thread(source.read, PART_BYTES):
            yield part
