"""Receives the files of a snapshot from a client, which is how a backup's data enters a pool.

An upload with a token records how much of it is durable, and its draft outlives the connection and the server's process
for a while, so that the client can continue it.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from pathlib import Path

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import CACHED_BYTES, SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, UploadState
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.shared.block_crcs import CRC_BYTES
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES
from plasmacloud.vmc.storage.shared.images.importing import UPLOAD_IDLE_S, check_intact, receive_writes
from plasmacloud.vmc.storage.shared.images.pipeline import Batch, Piece, store
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageRefused, ImportSnapshot, WriteExtents
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import check_space


class UploadPromises:
    """The space that a server's running uploads have yet to fill, so that it is not granted twice."""

    def __init__(self) -> None:
        self._needed: dict[str, dict[int, int]] = {}  # by upload and device
        self._left: dict[str, int] = {}  # by upload

    @property
    def total_bytes(self) -> int:
        return sum(self._left.values())

    def on_device(self, device: int, *, besides: str) -> int:
        others = (name for name in self._left if name != besides)
        return sum(min(self._needed[name].get(device, 0), self._left[name]) for name in others)

    @contextlib.contextmanager
    def granted(self, upload: str, left_bytes: int) -> Iterator[dict[int, int]]:
        """Yield the upload's needs by device, which count from the moment at which the block adds them."""
        self._needed[upload], self._left[upload] = {}, max(0, left_bytes)
        try:
            yield self._needed[upload]
        finally:
            del self._needed[upload], self._left[upload]

    def note_written(self, upload: str, size_bytes: int) -> None:
        self._left[upload] = max(0, self._left[upload] - size_bytes)


async def find_upload(follower: SnapshotFollower, files: SnapshotFiles, token: str) -> str:
    """Return the ID of the longest interrupted upload with this token, or an empty string."""
    uploads = await asyncio.to_thread(files.uploads)
    matching = (name for name, state in uploads.items() if state.token == token and not follower.is_in_use(name))
    return max(matching, key=lambda name: uploads[name].done_bytes, default="")


async def receive_snapshot(
    follower: SnapshotFollower,
    files: SnapshotFiles,
    request: ImportSnapshot,
    session: Session,
    promises: UploadPromises,
) -> None:
    """Store the files, and protect them until the client disconnects. Raises `PlasmaError` and `OSError`."""

    def record(done_bytes: int) -> None:
        if request.token:
            files.record_upload(request.id, UploadState(request.token, request.sizes, done_bytes))

    uploads = await asyncio.to_thread(files.uploads)
    state = uploads.pop(request.id, None)
    done_bytes = state.done_bytes if state and (state.token, state.sizes) == (request.token, request.sizes) else 0
    is_taken = follower.is_in_use(request.id) or (files.is_arriving(request.id) and not done_bytes)
    if is_taken or files.path(request.id, ROOT).parent.exists():
        raise ImageRefused(f"there is already a snapshot with the ID {request.id}")
    with follower.in_use(request.id):
        # The files name no disk, so the follower deletes them if the client never writes their record.
        async with follower.writing(request.id, "", resumes=bool(done_bytes)):
            if done_bytes:
                paths = {volume: data_path(files.path(request.id, volume, draft=True)) for volume in request.sizes}
            else:
                paths = await asyncio.to_thread(
                    files.allocate, request.id, "", request.sizes, {}, request.drive_classes
                )
            with promises.granted(request.id, request.data_bytes - done_bytes) as needs:
                for device, directory, size_bytes in await asyncio.to_thread(_needed_space, request, paths):
                    needs[device], promised_bytes = size_bytes, promises.on_device(device, besides=request.id)
                    await _make_space(follower, files, directory, size_bytes, promised_bytes, uploads)
                try:
                    note_written = functools.partial(promises.note_written, request.id)
                    is_large = request.data_bytes >= CACHED_BYTES
                    await _receive_volumes(paths, request.sizes, session, done_bytes, record, note_written, is_large)
                except ImageRefused:  # It does not fit, or is damaged.
                    await asyncio.to_thread(files.discard, request.id)
                    raise
        await session.respond(Answer())
        await session.receive(WriteExtents, UPLOAD_IDLE_S)


def _needed_space(request: ImportSnapshot, paths: Mapping[str, Path]) -> Iterable[tuple[int, Path, int]]:
    """Return each device of an upload, with a directory on it and the least space that it still needs there."""
    drives: dict[int, list[str]] = {}
    for volume, path in paths.items():
        drives.setdefault(path.parent.stat().st_dev, []).append(volume)
    needs, bounds = [], request.sizes | request.volume_bytes
    for device, volumes in drives.items():
        data_bytes = request.data_bytes - sum(bounds[it] for it in paths.keys() - volumes)
        written_bytes = sum(paths[it].stat().st_blocks * 512 for it in volumes if paths[it].exists())
        crc_bytes = 2 * CRC_BYTES * (data_bytes // BLOCK_BYTES)  # The volume gets a copy of them.
        needs.append((device, paths[volumes[0]].parent, data_bytes + crc_bytes - written_bytes))
    return needs


async def _make_space(
    follower: SnapshotFollower,
    files: SnapshotFiles,
    directory: Path,
    size_bytes: int,
    promised_bytes: int,
    uploads: Mapping[str, UploadState],
) -> None:
    """Raise `ImageRefused` unless the data fits. Interrupted ``uploads`` are deleted if that frees enough."""
    subject = "together with the other running uploads, the upload" if promised_bytes else "the upload"
    size_bytes += promised_bytes
    try:
        check_space(directory, size_bytes, subject)
    except ImageRefused:
        idle_bytes = sum(state.done_bytes for name, state in uploads.items() if not follower.is_in_use(name))
        if size_bytes > idle_bytes + measure(directory).until(Fullness.BACKFILLFULL):
            raise
        for name in (each for each in uploads if not follower.is_in_use(each)):
            with follower.in_use(name):
                await asyncio.to_thread(files.discard, name)
        check_space(directory, size_bytes, subject)


async def _receive_volumes(
    paths: Mapping[str, Path],
    sizes: Mapping[str, int],
    session: Session,
    done_bytes: int = 0,
    record: Callable[[int], None] = lambda _: None,
    note_written: Callable[[int], None] = lambda _: None,
    bypasses_cache: bool = False,
) -> None:
    def write(piece: Piece) -> None:
        check_intact(piece)
        copies[piece.volume].write_piece(piece)

    def sync(_: Piece, written_bytes: int) -> None:
        for copy in copies.values():
            copy.sync()
        record(done_bytes + written_bytes)

    async def receive() -> AsyncIterator[Batch]:
        async for batch in receive_writes(session, sizes, done_bytes):
            check_space(paths[batch[0].volume].parent, size_bytes := sum(len(piece.data) for piece in batch))
            yield batch
            note_written(size_bytes)

    copies = {it: await asyncio.to_thread(SharingCopy, paths[it], sizes[it], resumes=bool(done_bytes)) for it in paths}
    for copy in copies.values():
        copy.bypasses_cache = bypasses_cache
    await store(receive(), write, sync)
    for copy in copies.values():
        await asyncio.to_thread(copy.finish)
