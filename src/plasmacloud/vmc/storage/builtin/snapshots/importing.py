"""Receives the files of a snapshot from a client, which is how a backup's data enters a pool."""

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path

from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.shared.images.importing import UPLOAD_IDLE_S, Parts, receive_writes
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageRefused, ImportSnapshot, WriteExtents
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import SYNC_BYTES, check_space, sync_path


async def receive_snapshot(
    follower: SnapshotFollower, files: SnapshotFiles, request: ImportSnapshot, session: Session
) -> None:
    """Store the files, and protect them until the client disconnects. Raises `PlasmaError` and `OSError`."""
    if files.path(request.id, ROOT).parent.exists() or files.is_arriving(request.id):
        raise ImageRefused(f"there is already a snapshot with the ID {request.id}")
    if not files.drives.all:  # Otherwise the volumes may go to different drives, and only each write is checked.
        check_space(files.directory.parent, request.data_bytes)
    with follower.in_use(request.id):
        # The files name no disk, so the follower deletes them if the client never writes their record.
        async with follower.writing(request.id, ""):
            paths = await asyncio.to_thread(files.allocate, request.id, "", request.sizes)
            await _receive_volumes(paths, request.sizes, session)
        await session.respond(Answer())
        await session.receive(WriteExtents, UPLOAD_IDLE_S)


async def _receive_volumes(paths: Mapping[str, Path], sizes: Mapping[str, int], session: Session) -> None:
    for volume, path in paths.items():
        await asyncio.to_thread(path.touch)
        await asyncio.to_thread(os.truncate, path, sizes[volume])
    unsynced = 0
    async for volume, parts, size_bytes in receive_writes(session, sizes):
        check_space(paths[volume].parent, size_bytes)
        await asyncio.to_thread(_write, paths[volume], parts)
        if (unsynced := unsynced + size_bytes) >= SYNC_BYTES:
            await asyncio.to_thread(sync_path, paths[volume])
            unsynced = 0
    for path in paths.values():
        await asyncio.to_thread(sync_path, path)


def _write(path: Path, parts: Parts) -> None:
    with path.open("r+b") as file:
        for offset, data in parts:
            file.seek(offset)
            file.write(data)
