"""Receives an image, or the volumes of a snapshot, from a client.

An image gets its final name only when it is complete, matches the announced checksum, and is usable as a disk. A failed
import leaves no file behind.

An import is refused unless every online server has space for the image's data.
"""

import asyncio
import functools
import hashlib
import itertools
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES
from plasmacloud.vmc.storage.shared.images.allowance import ImageAllowance
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import Image, ImageError, recognise
from plasmacloud.vmc.storage.shared.images.pipeline import Batch, Piece, store
from plasmacloud.vmc.storage.shared.images.protocol import (
    CRC_BYTES,
    READ_BYTES,
    Answer,
    ImageRefused,
    ImportImage,
    WriteExtents,
)
from plasmacloud.vmc.storage.shared.images.qemu_img import disk_size
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.truncation import check_complete
from plasmacloud.vmc.storage.shared.images.volume_io import (
    check_space,
    finish_file,
    sync_path,
    write_sparse,
)

UPLOAD_IDLE_S: Final = 600.0
"""A restore may wait for its backup destination between two writes."""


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
    write_part = write or functools.partial(write_sparse, draft)
    digest, size_bytes = hashlib.sha256(), 0

    async def receive() -> AsyncIterator[Batch]:
        nonlocal size_bytes
        await session.respond(Answer())
        while data := await session.receive_part():
            check_space(draft.parent, max(announced_bytes - size_bytes, len(data)), "the image")
            allowance.check(size_bytes + len(data))
            yield [Piece("", size_bytes, data)]
            size_bytes += len(data)
            await session.respond(Answer())

    def append(piece: Piece) -> None:
        write_part(piece.offset, piece.data)
        digest.update(piece.data)

    await store(receive(), append, lambda *_: sync_path(draft))
    await asyncio.to_thread(finish_file, draft, size_bytes)
    if request.size_bytes not in (0, size_bytes):
        raise ImageRefused(f"the image has {size_bytes} bytes instead of {request.size_bytes}")
    if request.sha256.lower() not in ("", digest.hexdigest()):
        raise ImageRefused(f"the image's SHA-256 is {digest.hexdigest()}, not {request.sha256.lower()}")
    return await asyncio.to_thread(_validate, qemu, draft, request), digest.hexdigest()


async def receive_writes(session: Session, sizes: Mapping[str, int], done_bytes: int = 0) -> AsyncIterator[Batch]:
    """Accept an `ImportSnapshot`, and yield the pieces of each write before acknowledging it.

    The caller passes each piece to `check_intact`, in the thread that writes it.
    """
    await session.respond(Answer(done_bytes=done_bytes))
    while (write := await session.receive(WriteExtents, UPLOAD_IDLE_S)).extents:
        _check_write(write, sizes.get(write.volume, 0))
        extents = itertools.zip_longest(write.extents, write.crcs, fillvalue=b"")
        yield [Piece(write.volume, at, await session.receive_bytes(length), crcs) for (at, length), crcs in extents]
        await session.respond(Answer())


def check_intact(piece: Piece) -> None:
    """Refuse a received piece that differs from its CRCs, because a move would go on to delete the intact original."""
    if piece.crcs and block_crcs(piece.data) != piece.crcs:
        hint = "try again; if this recurs, check the memory of the machines and the network between them"
        raise ImageRefused(f"the data at byte {piece.offset} was damaged on its way to the pool", hint=hint)


def _check_write(write: WriteExtents, size_bytes: int) -> None:
    total = sum(length for _, length in write.extents)
    if total > READ_BYTES or not all(0 <= at < at + length <= size_bytes for at, length in write.extents):
        raise ImageRefused("a write is too large, or lies outside its volume")
    expected = [
        -(-length // BLOCK_BYTES) * CRC_BYTES
        for at, length in write.extents
        if not at % BLOCK_BYTES and (not length % BLOCK_BYTES or at + length == size_bytes)
    ]
    if write.crcs and (len(expected) < len(write.extents) or list(map(len, write.crcs)) != expected):
        raise ImageRefused("the checksums of a write do not fit its blocks")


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
