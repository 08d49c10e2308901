"""Creates, grows, deletes and rolls back the volumes of a disk."""

import functools
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.base.units import format_size
from plasmacloud.guests import linux
from plasmacloud.vmc.model.adopted_images import ADOPTED, AdoptedImage
from plasmacloud.vmc.model.devices import CD_PREFIX, ROOT_DISK
from plasmacloud.vmc.model.snapshots import parse_snapshot_image, rollback_number, rollback_snapshot
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.storage.rbd.data.adoption import adopt_image
from plasmacloud.vmc.storage.rbd.data.calls import call, entered
from plasmacloud.vmc.storage.rbd.data.library import BASE_SNAPSHOT, read_library, uploaded_volumes
from plasmacloud.vmc.storage.rbd.data.reading import VolumeReader, open_source
from plasmacloud.vmc.storage.rbd.data.snapshot_records import find_snapshot, open_snapshot
from plasmacloud.vmc.storage.rbd.data.snapshots import commit, marker_name, saved_volumes
from plasmacloud.vmc.storage.rbd.data.writing import create_copy, roll_back
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord, RbdImage, SavedVolume
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.librbd import clone_image, create_image
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned, planned_image
from plasmacloud.vmc.storage.shared.disks.usage import Usage
from plasmacloud.vmc.storage.shared.disks.volume_changes import Grow, MakeVolume, RemoveVolume, Restore
from plasmacloud.vmc.storage.shared.images.formats import VOLUME_ENDING, ImageError
from plasmacloud.vmc.storage.shared.images.linux_image import obtain_linux_image
from plasmacloud.vmc.storage.shared.images.provisioning import BLANK, BUILT_IN, Progress, built_in_disk, volume_size
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource, VolumeSource

_READAHEAD: Final = {
    "rbd_cache": "true",
    "rbd_cache_policy": "writethrough",
    "rbd_cache_size": str(8 << 20),
    "rbd_readahead_disable_after_bytes": "0",
}

log = get_logger("pool")


class VolumeWriter:
    """Executes steps for one disk through its writer ``ceph``. Each step may be interrupted and repeated."""

    def __init__(self, pool: RbdPool, usage: Usage, disk: RbdDisk, ceph: Ceph, progress: Progress) -> None:
        self._pool, self._usage, self._disk, self._ceph, self._progress = pool, usage, disk, ceph, progress

    async def execute(self, step: MakeVolume | Grow | RemoveVolume | Restore) -> None:
        """Execute a step, and record its result. Raises `PlasmaError` and `OSError`."""
        if isinstance(step, MakeVolume):
            await self._create(step)
            return
        async with self._disk.lock:
            match step:
                case Grow(name, size_bytes):
                    await self._grow(name, volume_size(name, 0, size_bytes))
                case RemoveVolume(name):
                    await commit(self._disk, self._ceph, lambda record: retire(record, name))
                    self._usage.cleanup_due.set()
                    log.info("deleted a volume", disk=self._disk.name, volume=name)
                case Restore(rollback):
                    await self._restore(rollback)

    async def _create(self, step: MakeVolume) -> None:
        disk = self._disk
        root = disk.record.volumes.get(ROOT)  # An RBD group cannot span namespaces, and the root may be adopted.
        namespace = self._pool.config.namespace if root is None else root.namespace
        planned = planned_image(namespace, f"{disk.name}.{step.name or ROOT_DISK}")
        with self._usage.using(planned.name):
            await commit(disk, self._ceph, lambda record: replace(record, retired=(*record.retired, planned)))
            image = await self._fill(planned, step)
            if step.name.startswith(CD_PREFIX):
                await call(_enable_readahead, self._ceph, image)

            def add(record: DiskRecord) -> DiskRecord:
                retired = tuple(entry for entry in record.retired if entry != planned)
                return replace(record, volumes=record.volumes | {step.name: image}, retired=retired)

            async with disk.lock:
                await commit(disk, self._ceph, add)
        log.info("created a volume", disk=disk.name, volume=step.name or ROOT_DISK, rbd_image=image.name)

    async def _fill(self, planned: RbdImage, step: MakeVolume) -> RbdImage:
        ceph, name = self._ceph, step.image
        if name.startswith(ADOPTED):
            return await call(
                adopt_image, ceph, AdoptedImage.parse(name), f"{self._disk.name}.{step.name or ROOT_DISK}"
            )
        if name in BUILT_IN:
            return await call(_create_small, ceph, planned, *built_in_disk(name, step.size_bytes))
        if (cloned := parse_snapshot_image(name)) is not None:
            # This is no RBD clone, because a guest that may read a parent could also read that VM's later writes.
            async with open_snapshot(ceph, await find_snapshot(self._pool, cloned[0])) as source:
                if cloned[1] not in source.sizes:
                    raise ImageError(f"the snapshot has no disk {cloned[1] or ROOT_DISK!r}")
                return await self._copy(planned, step, source, cloned[1], "a snapshot")
        if (stored := (await call(read_library, ceph)).find(name)) is not None:
            if step.name == ROOT and stored.unbootable and stored.ending != VOLUME_ENDING:
                raise ImageError(stored.unbootable)
            size_bytes = volume_size(name, stored.base.size_bytes, step.size_bytes)
            return await call(_clone, ceph, planned, size_bytes, stored.base)
        if name == linux.IMAGE:
            file = FileSource({ROOT: await obtain_linux_image(self._progress)})
            return await self._copy(planned, step, file, ROOT, f"the image {name}")
        if name not in ("", BLANK):
            raise ImageError(f"there is no image {name!r} in the pool {self._pool.config.name}")
        return await call(_create_small, ceph, planned, *built_in_disk(name, step.size_bytes))

    async def _copy(
        self, planned: RbdImage, step: MakeVolume, source: VolumeSource, volume: str, origin: str
    ) -> RbdImage:
        size_bytes = volume_size(step.image, source.sizes[volume], step.size_bytes)
        progress = self._percentages(f"creating the disk {step.name or ROOT_DISK} from {origin}")
        return await create_copy(self._ceph, planned, size_bytes, source, volume, progress)

    async def _grow(self, volume: str, size_bytes: int) -> None:
        grown = replace(self._disk.record.volumes[volume], size_bytes=size_bytes)
        async with entered(open_owned(self._ceph, grown)) as image:
            await call(image.grow, size_bytes)
        await commit(self._disk, self._ceph, lambda record: replace(record, volumes=record.volumes | {volume: grown}))
        log.info("grew a volume", disk=self._disk.name, volume=volume or ROOT_DISK, size=format_size(size_bytes))

    async def _restore(self, rollback: str) -> None:
        disk, ceph, snapshot_id = self._disk, self._ceph, rollback_snapshot(rollback)
        look_up = functools.partial(saved_volumes, ceph, disk.name, snapshot_id)
        if snapshot_id not in disk.record.snapshots:
            snapshot = await find_snapshot(self._pool, snapshot_id)
            if snapshot.disk == disk.name and snapshot.is_upload:
                look_up = functools.partial(uploaded_volumes, ceph, snapshot_id)
        async with open_source(ceph, look_up) as source:
            record = await commit(disk, ceph, lambda it: it if it.open_generation else replace(it, restoring=rollback))
            if record.open_generation:
                return
            await disk.fence()
            for volume, entry in record.volumes.items():
                # A volume cannot shrink, so a smaller one has replaced the one in the snapshot.
                if volume in source.sizes and source.sizes[volume] <= entry.size_bytes:
                    progress = self._percentages(f"rolling the disk {volume or ROOT_DISK} back to the snapshot")
                    async with entered(open_owned(ceph, entry)) as image:
                        live = VolumeReader(ceph, SavedVolume(entry), image)
                        await roll_back(live, source.readers[volume], marker_name(snapshot_id), progress)
            await call(source.verify)
        restored = max(rollback, record.restored, key=rollback_number)
        await commit(disk, ceph, lambda latest: replace(latest, restored=restored, restoring=""))
        log.info("rolled a disk back to a snapshot", disk=disk.name, rollback=rollback)

    def _percentages(self, activity: str) -> CopyProgress:
        self._progress(f"{activity}: 0 %")
        return CopyProgress(lambda copy: self._progress(f"{activity}: {copy.percent} %"))


def retire(record: DiskRecord, *volumes: str) -> DiskRecord:
    """Return the record with these volumes marked for deletion."""
    kept = {name: image for name, image in record.volumes.items() if name not in volumes}
    retired = (image for name, image in record.volumes.items() if name in volumes)
    return replace(record, volumes=kept, retired=(*record.retired, *retired))


def _create_small(ceph: Ceph, planned: RbdImage, data: bytes, size_bytes: int) -> RbdImage:
    create_image(ceph, planned.name, size_bytes, planned.namespace)
    with open_owned(ceph, planned, read_only=not data) as image:
        if data:
            image.write(0, data)
            image.flush()
        return image.describe()


def _enable_readahead(ceph: Ceph, entry: RbdImage) -> None:
    """Cache a CD, which no guest can change. Firmware reads it in 2 KiB requests, each a round trip to an OSD."""
    with open_owned(ceph, entry) as image:
        for name, value in _READAHEAD.items():
            image.set_client_option(name, value)


def _clone(ceph: Ceph, planned: RbdImage, size_bytes: int, base: RbdImage) -> RbdImage:
    clone_image(ceph, base, BASE_SNAPSHOT, planned.name, planned.namespace)
    with open_owned(ceph, planned) as image:
        image.grow(size_bytes)
        return replace(image.describe(), parents=(base,))
