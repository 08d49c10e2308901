"""Which backups use which chunks, and the deletion of chunks that no backup uses any more.

Each backup has an unencrypted list of its chunks in ``refs/``. A chunk is deleted only because a pruned backup listed
it and no other backup does. A missing or unreadable list therefore stops the deletion instead of causing one. The
caller holds the destination's lock.
"""

import contextlib
from collections.abc import Collection, Iterable
from typing import Final

import msgspec
import zstandard

from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.operations.backup.chunks.blobs import Blobs, DeleteRefused
from plasmacloud.operations.backup.chunks.manifest import Manifest
from plasmacloud.operations.backup.records import CHUNK_NAME, NAME

_UNFINISHED: Final = "unfinished"
_PRUNED: Final = "pruned"


async def begin(blobs: Blobs, name: str) -> None:
    """Record that a backup is about to store chunks, so that they are deleted if it never finishes."""
    await blobs.write(f"{_UNFINISHED}/{name}", b"")


async def record(blobs: Blobs, name: str, manifest: Manifest) -> None:
    """Store a backup's list of chunks. Call this before the backup is committed, and `end` afterwards."""
    listed = msgspec.json.encode(sorted({chunk.name for chunk in manifest.chunks}))
    await blobs.write(f"refs/{name}", zstandard.ZstdCompressor(write_checksum=True).compress(listed))


async def end(blobs: Blobs, name: str) -> None:
    with contextlib.suppress(DeleteRefused):
        await blobs.delete(f"{_UNFINISHED}/{name}")


async def remove_unfinished(blobs: Blobs, committed: Collection[str]) -> None:
    """Delete the chunks of backups that were interrupted.

    An append-only destination keeps the markers of finished backups too, so chunks that others use are spared.
    """
    with contextlib.suppress(DeleteRefused):
        for name in filter(NAME.fullmatch, await blobs.names(_UNFINISHED)):
            if name not in committed:
                await blobs.delete(f"refs/{name}")
                unused = {f"{name}/{number}" for number in await blobs.names(f"chunks/{name}")}
                for other in filter(NAME.fullmatch, await blobs.names("refs") if unused else ()):
                    used = await read_list(blobs, other)
                    unused = set() if used is None else unused - used
                for chunk in unused:
                    await blobs.delete(f"chunks/{chunk}")
            await blobs.delete(f"{_UNFINISHED}/{name}")


async def mark_pruned(blobs: Blobs, name: str) -> None:
    """Record that a backup was deleted on purpose, so that its chunks are released even after an interruption."""
    with contextlib.suppress(PlasmaError):  # A full destination must still be pruned.
        await blobs.write(f"{_PRUNED}/{name}", b"")


async def unreleased(blobs: Blobs) -> list[str]:
    """Return the pruned backups whose `release` has not finished."""
    names = filter(NAME.fullmatch, await blobs.names(_PRUNED))
    return [name for name in names if await blobs.read(f"{name}.json") is None]


async def find_unused(blobs: Blobs, pruned: Collection[str], kept: Iterable[str]) -> set[str]:
    """Return the chunks that only the ``pruned`` backups use. Raises `StorageError` if that cannot be known."""
    listed = set(filter(NAME.fullmatch, await blobs.names("refs")))
    unused: set[str] = set()
    for name in listed.intersection(pruned):
        unused |= await _read(blobs, name)
    for name in sorted(listed.union(kept).difference(pruned)):
        unused -= await _read(blobs, name)
    return unused


async def release(blobs: Blobs, pruned: Iterable[str], unused: Iterable[str]) -> None:
    """Delete the result of `find_unused`, and then the lists of the pruned backups."""
    for chunk in filter(CHUNK_NAME.fullmatch, unused):
        await blobs.delete(f"chunks/{chunk}")
    for name in pruned:
        await blobs.delete(f"refs/{name}")
        await blobs.delete(f"{_PRUNED}/{name}")


async def read_list(blobs: Blobs, name: str) -> set[str] | None:
    """Return the chunks that a backup uses, or None if its list is missing or corrupt."""
    try:
        return msgspec.json.decode(zstandard.decompress(await blobs.read(f"refs/{name}") or b""), type=set[str])
    except (zstandard.ZstdError, msgspec.MsgspecError):
        return None


async def _read(blobs: Blobs, name: str) -> set[str]:
    if (chunks := await read_list(blobs, name)) is None:
        raise StorageError(
            f"nothing was pruned, because refs/{name} is missing or corrupt",
            hint=f"run `plasma backup verify`; if you do not need that backup, delete {name}.json and refs/{name}",
        )
    return chunks
