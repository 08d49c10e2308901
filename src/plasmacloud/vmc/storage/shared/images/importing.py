"""Receives an image, or the volumes of a snapshot, from a client.

An image gets its final name only when it is complete, matches the announced checksum, and is usable as a disk. A failed
import leaves no file behind.

An import is refused unless every online server has space for the image's data.
"""

import asyncio
import functools
import hashlib
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.block_set import pieces
from plasmacloud.vmc.storage.shared.images.allowance import ImageAllowance
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import Image, ImageError, recognise
from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES, Answer, ImageRefused, ImportImage, WriteExtents
from plasmacloud.vmc.storage.shared.images.qemu_img import disk_size
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.truncation import check_complete
from plasmacloud.vmc.storage.shared.images.volume_io import (
    SYNC_BYTES,
    check_space,
    finish_file,
    sync_path,
    write_sparse,
)

_PIECE_BYTES: Final = 512 << 10
"""Larger reads make the stream grow and copy its buffer repeatedly."""
UPLOAD_IDLE_S: Final = 600.0
"""A restore may wait for its backup destination between two writes."""

Parts = list[tuple[int, bytes]]
"""Pieces of data, each with its offset."""


async def receive_file(
    draft: Path,
    allowance: ImageAllowance,
    qemu: Qemu,
    request: ImportImage,
    session: Session,
    write: Callable[[int, bytes], None] | None = None,
) -> tuple[Image, str]:
    """Receive an image into a new sparse file, sync it and validate it. Return the image and its SHA-256."""
    announced_bytes = 0 if request.raw else request.size_bytes  # A volume may consist mostly of holes.
    check_space(draft.parent, announced_bytes, "the image")
    allowance.check(request.size_bytes)
    await asyncio.to_thread(draft.touch, exist_ok=write is not None)
    store = write or functools.partial(write_sparse, draft)
    digest, size_bytes = hashlib.sha256(), 0

    def append(data: bytes) -> None:
        store(size_bytes, data)
        digest.update(data)
        if size_bytes % SYNC_BYTES + len(data) >= SYNC_BYTES:
            sync_path(draft)

    await session.respond(Answer())
    while data := await session.receive_part():
        check_space(draft.parent, max(announced_bytes - size_bytes, len(data)), "the image")
        allowance.check(size_bytes + len(data))
        await asyncio.to_thread(append, data)
        size_bytes += len(data)
        await session.respond(Answer())
    await asyncio.to_thread(finish_file, draft, size_bytes)
    if request.size_bytes not in (0, size_bytes):
        raise ImageRefused(f"the image has {size_bytes} bytes instead of {request.size_bytes}")
    if request.sha256.lower() not in ("", digest.hexdigest()):
        raise ImageRefused(f"the image's SHA-256 is {digest.hexdigest()}, not {request.sha256.lower()}")
    return await asyncio.to_thread(_validate, qemu, draft, request), digest.hexdigest()


async def receive_writes(
    session: Session, sizes: Mapping[str, int], done_bytes: int = 0
) -> AsyncIterator[tuple[str, Parts, int]]:
    """Accept an `ImportSnapshot`, and yield the volume, parts and size of each write before acknowledging it."""
    await session.respond(Answer(done_bytes=done_bytes))
    while (write := await session.receive(WriteExtents, UPLOAD_IDLE_S)).extents:
        total, size_bytes = sum(length for _, length in write.extents), sizes.get(write.volume, 0)
        if total > READ_BYTES or not all(0 <= at < at + length <= size_bytes for at, length in write.extents):
            raise ImageRefused("a write is too large, or lies outside its volume")
        parts = pieces(write.extents, _PIECE_BYTES)
        yield write.volume, [(offset, await session.receive_bytes(length)) for offset, length in parts], total
        await session.respond(Answer())


def _validate(qemu: Qemu, draft: Path, request: ImportImage) -> Image:
    try:
        image = recognise(draft)
        disk_size(qemu, image)
        if request.must_boot and not image.is_iso:
            check_bootable(qemu, image)
        if not (request.sha256 or request.restored or request.raw):
            check_complete(qemu, image)
    except ImageError as error:
        hint = error.hint
        if isinstance(error, UnbootableImageError):
            hint = f"{hint}; for a further disk, pass --data-disk"
        raise ImageRefused(str(error).replace(f"the image {draft.name}", "this image"), hint=hint) from error
    return image
