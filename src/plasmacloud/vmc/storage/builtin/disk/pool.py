"""What the disks of a storage server share."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.snapshots import parse_snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.engine.closed_exports import ClosedExports
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.directory import PoolDirectory
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.files.upload_link import link_upload
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared.images.provisioning import Progress, make_disk
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.storage.shared.workers import in_thread

RollbackSource = tuple[Mapping[str, Path], str, Mapping[str, str]]
"""The volumes, the checkpoint and the fingerprints of a snapshot."""


async def _no_term(_disk: str) -> None:
    return None


async def _no_snapshots(_disk: str, _rollback: str) -> RollbackSource:
    raise PlasmaError("this server has no snapshots")


@dataclass(kw_only=True)
class Pool:
    files: PoolDirectory
    qemu: Qemu
    changed: Callable[[str], None]
    """Called with a VM whose disk may need another step."""
    term_of: Callable[[str], Awaitable[int | None]] = _no_term
    """Reads from the store the term in which this server is a disk's primary, or None. Raises `PlasmaError`."""
    exports: dict[str, DiskExport] = field(default_factory=dict)
    """The open exports by name, which the listener reads."""
    closed_exports: ClosedExports = field(default_factory=ClosedExports)
    tls: PoolTls = field(default_factory=PoolTls)
    stored: StoredFiles
    """Verifies and repairs the snapshots and images that are read."""
    limit: RateLimit = field(default_factory=lambda: RateLimit(0))
    checksum_limit: RateLimit = field(default_factory=lambda: RateLimit(0))
    captured: Callable[[str, str, MomentSource], object] = lambda _disk, _label, it: asyncio.create_task(it.aclose())
    """Called with a disk, a snapshot's label and the view that a secondary has captured. It must close the view."""
    snapshot_source: Callable[[str, str], Awaitable[RollbackSource]] = _no_snapshots
    """Returns the snapshot that a disk's rollback names. Raises `PlasmaError`."""

    async def make_volume(self, disk: DiskFiles, volume: str, image: str, size_bytes: int, progress: Progress) -> None:
        """Create a volume from an image or a snapshot of this pool. Raises `ImageError` and ``OSError``."""
        snapshots = SnapshotFiles(self.files.directory)
        snapshot = await snapshots.await_volume(*source, progress) if (source := parse_snapshot_image(image)) else None
        upload = await in_thread(snapshots.uploaded_file, image) if source else None
        async with disk.making(volume, upload) as target:
            is_linked = upload is not None and await in_thread(link_upload, upload, target, f"{disk.name}@{volume}")
            if is_linked:
                return  # If the volume is to be larger, a later step grows it.
            await make_disk(
                self.qemu,
                self.files.images,
                image,
                size_bytes,
                target,
                progress=progress,
                lock=self.files.lock,
                must_boot=volume == ROOT,
                verifier=self.stored,
                snapshot=snapshot,
            )
