"""A storage server's snapshots: takes them, serves them and live disks to readers, and provides them for rollbacks.

The primary writes the record, captures the disk, saves it, and then records the sizes, which makes the snapshot usable.
Each in-sync secondary captures the same moment and saves it too, so nothing crosses the network. A server that has
missed that moment fetches the files (`follower`). Without reflinks, the snapshot behind a clone or an image is for a
single use: only the primary saves it, and its files are then linked instead of being copied again (`upload_link`).

A replica keeps its snapshots while it is out of sync.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.files.sparse_files import clone_range
from plasmacloud.base.logging import get_logger
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.vmc.model.snapshots import MASK_PREFIX, SNAPSHOTS, Snapshot, decode_snapshots, rollback_snapshot
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.crc_file import provenance_of
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.builtin.snapshots.importing import UploadPromises, find_upload, receive_snapshot
from plasmacloud.vmc.storage.builtin.snapshots.space import rollback_bytes, whole_chunks
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, intersection
from plasmacloud.vmc.storage.shared.images.protocol import (
    DISK_CHANGED,
    Answer,
    CheckRollback,
    DiskNotHere,
    FindUpload,
    ImageRefused,
    ImportSnapshot,
    ReadDisk,
    ReadSnapshot,
    SnapshotRequest,
    TakeSnapshot,
)
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.snapshot_records import amend_snapshot, reserve_snapshot
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource, reflink

log = get_logger("pool")


class SnapshotManager:
    """The snapshots of a ``server`` of the pool ``name``. Run `follower` once ``disks`` has every replica."""

    def __init__(self, client: Client, name: str, server: str, pool: Pool, disks: Mapping[str, DiskHandle]) -> None:
        self._client = client
        self._server = server
        self._disks = disks
        self._verifier = pool.stored
        self._files = SnapshotFiles(pool.files.directory, pool.files.drives)
        self._files.discard_drafts()
        peers = Peers(client, name, server, pool.tls)
        self.follower = SnapshotFollower(client, name, server, self._files, peers, self._has_replica, pool.limit)
        self._naming = asyncio.Lock()
        self.promises = UploadPromises()

    def keep(self, disk: str, label: str, source: MomentSource) -> None:
        """Save, in the background, the view that this secondary has captured for the snapshot with the ID ``label``."""
        self.follower.start_job(label, self._keep(disk, label, source))

    async def source(self, disk: str, value: str) -> tuple[dict[str, Path], str, dict[str, str]]:
        """Return what `Pool.snapshot_source` describes. Raises `PlasmaError`."""
        snapshot_id = rollback_snapshot(value)
        try:
            snapshot = await self._find(snapshot_id)
        except ImageRefused:  # A restored store may not know the snapshot of an interrupted rollback.
            owner, volumes = (await asyncio.to_thread(self._files.stored)).get(snapshot_id, ("", frozenset()))
            if owner != disk:
                raise
            if volumes != await asyncio.to_thread(self._files.volumes, snapshot_id):
                raise ImageRefused(
                    f"the snapshot {snapshot_id} has a volume on a drive of {self._server} that is not available"
                ) from None
            return {volume: self._files.path(snapshot_id, volume) for volume in volumes}, "", {}
        if snapshot.disk != disk:
            raise ImageRefused(f"the snapshot {snapshot.name} belongs to another VM")
        return self._paths(snapshot), snapshot.checkpoint, snapshot.fingerprints

    async def handle(self, request: SnapshotRequest, session: Session) -> None:
        """Answer a request, except for its last response. Raises `PlasmaError` and `OSError`."""
        match request:
            case TakeSnapshot():
                with self.follower.in_use(request.id):
                    await self._take(request, session)
            case ImportSnapshot():
                await receive_snapshot(self.follower, self._files, request, session, self.promises)
            case FindUpload():
                await session.respond(Answer(upload=await find_upload(self.follower, self._files, request.token)))
            case ReadSnapshot():
                with self.follower.in_use(request.id):
                    paths = self._paths(await self._find(request.id))
                    unverified = [name for name, path in paths.items() if provenance_of(path)]
                    with FileSource(paths, self._verifier).uncached() as saved:
                        await session.serve_volumes(saved, unverified=unverified)
            case ReadDisk():
                async with contextlib.aclosing(await self._capture(request.disk, since=request.since)) as source:
                    await session.serve_volumes(source, source.checkpoint, live=source)
            case CheckRollback(size_bytes=needed):
                if needed is None:
                    check = self._check_rollback(request.id)
                    needed = await (session.reporting(check, CopyProgress()) if request.reports else check)
                if needed > (free := await self._free_bytes(request.id)):
                    raise ImageRefused(
                        f"the rollback needs {format_size(needed)} on {self._server}; {format_size(free)} is free",
                        hint="delete snapshots, images or VMs that you no longer need",
                    )
                await session.respond(Answer(total_bytes=needed))

    async def _take(self, request: TakeSnapshot, session: Session) -> None:
        """Take a snapshot. If this fails, the follower finds an abandoned record and deletes it."""
        self._files.path(request.id, ROOT)  # This validates the ID.
        if request.single_use and await asyncio.to_thread(_can_share_blocks, self._volumes_of(request.disk)):
            request = replace(request, single_use=False)  # A reflink is not verified, so it needs a copy for repairs.
        label, owner = ("", "") if request.single_use else (request.id, request.disk)
        async with self._naming:
            snapshot, progress = await reserve_snapshot(self._client, self._server, request), CopyProgress()
        async with contextlib.aclosing(await self._capture(request.disk, label=label)) as source:
            await session.respond(Answer())
            async with self.follower.writing(request.id, owner):
                paths = await self._allocate(request.id, request.disk, source.sizes)
                await session.reporting(source.save(paths, progress), progress)
        saved = {volume: self._files.path(request.id, volume) for volume in source.sizes}
        bad = await asyncio.to_thread(self._verifier.bad_ranges, saved)
        session.check_connected()
        taken = {"sizes": dict(source.sizes), "checkpoint": source.checkpoint, "holders": (self._server,)}
        if not await amend_snapshot(self._client, snapshot.key, lambda it: replace(it, **taken, bad_ranges=bad)):
            raise ImageRefused(f"the snapshot {request.name} was deleted while it was being taken")
        log.info("took a snapshot", disk=request.disk, snapshot=request.name, copied_bytes=progress.done_bytes)

    async def _keep(self, disk: str, label: str, source: MomentSource) -> None:
        try:
            async with contextlib.aclosing(source), self.follower.writing(label, disk):
                paths = await self._allocate(label, disk, source.sizes)
                await source.save(paths, CopyProgress())
        except (PlasmaError, OSError) as error:
            log.warning("cannot save a snapshot; it will be fetched", disk=disk, snapshot=label, problem=str(error))

    async def _allocate(self, snapshot_id: str, disk: str, sizes: Mapping[str, int]) -> dict[str, Path]:
        return await asyncio.to_thread(self._files.allocate, snapshot_id, disk, sizes, self._volumes_of(disk))

    async def _free_bytes(self, snapshot_id: str) -> int:
        """Return the least free space of the drives that a rollback writes to."""
        volumes = self._volumes_of((await self._find(snapshot_id)).disk) if self._files.drives.all else {}
        paths = list(volumes.values()) or [self._files.directory.parent]
        return await asyncio.to_thread(lambda: min(measure(path).until(Fullness.FULL) for path in paths))

    def _volumes_of(self, disk: str) -> Mapping[str, Path]:
        return self._disks[disk].volumes() if disk in self._disks else {}

    async def _capture(self, disk: str, label: str = "", since: str = "") -> MomentSource:
        if disk not in self._disks:
            raise DiskNotHere
        try:
            return await self._disks[disk].open_moment(label, since)
        except PlasmaError as error:
            raise DiskNotHere(hint=str(error)) from error

    async def _check_rollback(self, snapshot_id: str) -> int:
        """Return the space that a rollback needs. A patch must still apply, and gets its fingerprints."""
        snapshot = await self._find(snapshot_id)
        saved, needed = FileSource(paths := self._paths(snapshot)), 0
        for path in paths.values():  # A file without checksums must refuse the rollback before the VM waits for it.
            await asyncio.to_thread(next, self._verifier.extents(path), None)
        reflinks = await asyncio.to_thread(self._has_reflinks, snapshot_id)
        async with contextlib.aclosing(await self._capture(snapshot.disk, since=snapshot.checkpoint)) as live:
            fingerprints, masks = {}, FileSource(paths, self._verifier)
            for volume in saved.sizes.keys() & live.sizes.keys():
                if snapshot.is_patch and volume in live.incremental:
                    mask = await masks.read(MASK_PREFIX + volume, 0, saved.sizes[MASK_PREFIX + volume])
                    fingerprints[volume] = await live.call("fingerprint", volume, mask)
                changed = await live.extents(volume, changed=True) if volume in live.incremental else None
                if snapshot.is_patch and changed != []:
                    raise ImageRefused(DISK_CHANGED, hint="nothing was overwritten; repeat the restore")
                data = await asyncio.to_thread(whole_chunks, await saved.extents(volume), saved.sizes[volume])
                if snapshot.is_patch or volume in live.unverified or provenance_of(paths[volume]):
                    changed = None
                allocated = [] if reflinks else await live.extents(volume)
                allocated = list(intersection(allocated, data)) if snapshot.is_patch else allocated
                needed += rollback_bytes(data, allocated, changed, reflinks=reflinks)
        if fingerprints:
            await amend_snapshot(self._client, snapshot.key, lambda it: replace(it, fingerprints=fingerprints))
        return needed

    def _has_reflinks(self, snapshot_id: str) -> bool:
        directory = self._files.path(snapshot_id, ROOT).parent
        if any(data_path(path) != path for path in directory.glob("*.raw")):
            return True  # The drives may differ, so the larger estimate applies.
        try:
            return reflink(directory / "disk", directory / "probe")
        except OSError:
            return True  # The file system is full, so the larger estimate applies.
        finally:
            (directory / "probe").unlink(missing_ok=True)

    async def _find(self, snapshot_id: str) -> Snapshot:
        for snapshot in decode_snapshots(await self._client.get(SNAPSHOTS, prefix=True)):
            if snapshot.id == snapshot_id and snapshot.sizes:
                return snapshot
        raise ImageRefused(f"the snapshot {snapshot_id} no longer exists", hint="roll back to another snapshot")

    def _paths(self, snapshot: Snapshot) -> dict[str, Path]:
        paths = {volume: self._files.path(snapshot.id, volume) for volume in snapshot.sizes}
        if not all(path.exists() for path in paths.values()):
            raise ImageRefused(f"the snapshot {snapshot.name} has not been copied to {self._server} yet")
        for volume, path in paths.items():
            if path.stat().st_size < snapshot.sizes[volume]:
                raise ImageRefused(
                    f"the snapshot {snapshot.name} is damaged on {self._server}: {path} is truncated",
                    hint="try again when it has been fetched from another storage server",
                )
        return paths

    def _has_replica(self, disk: str) -> bool:
        if disk in self._disks and not self._disks[disk].is_ready:
            return True  # Its volumes are unknown until a worker has loaded it.
        if self._files.drives.all and (self._files.directory.parent / "disks" / f"{disk}.raw").is_symlink():
            return True  # Its drive need not be available.
        return any(path.is_symlink() or path.exists() for path in self._volumes_of(disk).values())


def _can_share_blocks(volumes: Mapping[str, Path]) -> bool:
    """Return whether a copy of any of these volumes would be a reflink. Raises `OSError`."""
    for path in map(data_path, volumes.values()):
        with tempfile.TemporaryFile(dir=path.parent) as first, tempfile.TemporaryFile(dir=path.parent) as second:
            first.truncate(BLOCK_BYTES)
            if clone_range(first.fileno(), second.fileno(), 0, BLOCK_BYTES):
                return True
    return False
