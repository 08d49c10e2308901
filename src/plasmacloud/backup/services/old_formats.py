"""Converts a VM backup of release 0.2.0 into a temporary backup of today's format, which is then read like any other.

Such a backup is one file: the root volume as qcow2, then the settings as JSON, then the JSON's length (8 bytes).
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.base.errors import StorageError
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.images.formats import recognise
from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES
from plasmacloud.vmc.storage.shared.images.qemu_img import convert_to_raw
from plasmacloud.vmc.storage.shared.images.volume_io import data_extents


class _Name(msgspec.Struct):
    name: str


class _Settings(msgspec.Struct):
    spec: _Name


@contextlib.asynccontextmanager
async def converted(file: Path) -> AsyncIterator[ChunkReader]:
    """Convert a fetched backup within its scratch directory, and yield a reader of it. Raises `PlasmaError`."""
    vm, settings = _take_settings(file)
    raw, blobs = file.with_name("converted.raw"), FolderBlobs(file.parent)
    writer = ChunkWriter(blobs, "converted", None)
    try:
        await convert_to_raw(find_qemu(), recognise(file), raw, lambda _: None)
        await asyncio.to_thread(file.unlink)
        root = await _store(raw, writer)
        manifest = await writer.finish(Manifest(source=f"vms/{vm}", settings=settings), {ROOT: root})
        await asyncio.to_thread(raw.unlink)
    except OSError as error:
        raise StorageError(f"cannot convert the backup's disk: {error.strerror}") from error
    finally:
        await writer.abort()
    yield ChunkReader(blobs, manifest, None)


def _take_settings(path: Path) -> tuple[str, bytes]:
    """Return the VM's name and settings from the end of the file, and truncate the file to the disk."""
    try:
        with path.open("rb+") as file:
            file.seek(-8, os.SEEK_END)
            length = int.from_bytes(file.read())
            end = file.seek(-8 - length, os.SEEK_END)
            settings = file.read(length)
            name = msgspec.json.decode(settings, type=_Settings).spec.name
            file.truncate(end)
    except (OSError, ValueError, OverflowError) as error:
        raise StorageError(f"the file is not a VM backup: {error}") from None
    return name, settings


async def _store(raw: Path, writer: ChunkWriter) -> StoredFile:
    extents: list[Extent] = []
    with await asyncio.to_thread(raw.open, "rb", 0) as disk:
        size_bytes = os.fstat(disk.fileno()).st_size
        for offset, length in pieces(await asyncio.to_thread(data_extents, raw, size_bytes), READ_BYTES):
            extents += await writer.add(offset, await asyncio.to_thread(os.pread, disk.fileno(), length, offset))
    return StoredFile(size_bytes, extents)
