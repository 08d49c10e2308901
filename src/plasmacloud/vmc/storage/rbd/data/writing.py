"""Fills new RBD images, and rolls volumes back. Everything here raises `PlasmaError`."""

from plasmacloud.base.tasks import finish_all
from plasmacloud.base.units import format_size
from plasmacloud.vmc.storage.rbd.data.calls import call, call_each, entered
from plasmacloud.vmc.storage.rbd.data.reading import VolumeReader, differences, in_batches
from plasmacloud.vmc.storage.rbd.health import read_health
from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.librbd import Image, create_image
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, VolumeSource
from plasmacloud.vmc.storage.shared.reserve import MAX_RESERVE_BYTES


async def check_space(ceph: Ceph, size_bytes: int) -> None:
    """Refuse a copy that is known not to fit, because a full Ceph pool stalls all its guests."""
    health = await call(read_health, ceph)
    free_bytes = max(0, health.free_bytes - MAX_RESERVE_BYTES)
    if health.total_bytes and size_bytes > free_bytes:
        raise ImageRefused(
            f"the copy needs {format_size(size_bytes)}, but Ceph has {format_size(free_bytes)} free",
            hint=f"{format_size(MAX_RESERVE_BYTES)} is reserved for the writes of guests",
        )


async def create_copy(
    ceph: Ceph, planned: RbdImage, size_bytes: int, source: VolumeSource, volume: str, progress: CopyProgress
) -> RbdImage:
    """Create an image with the data of a volume, leaving out zeros, and return its entry."""
    extents = await source.extents(volume)
    data_bytes = sum(length for _, length in extents)
    await check_space(ceph, data_bytes)
    await call(create_image, ceph, planned.name, size_bytes, planned.namespace)
    progress.total_bytes += data_bytes
    async with entered(open_owned(ceph, planned)) as image:
        for batch in in_batches(extents):
            data = await finish_all(*(source.read(volume, *it) for it in batch))  # No read may outlast the source.
            parts = zip((offset for offset, _ in batch), data, strict=True)
            await call_each(lambda part: _overwrite(image, *part, bytes(len(part[1]))), parts)
            progress.advance(sum(length for _, length in batch))
        await call(image.flush)
        return await call(image.describe)


async def roll_back(live: VolumeReader, saved: VolumeReader, marker: str, progress: CopyProgress) -> None:
    """Make a volume equal to a snapshot by ordinary writes, which may be interrupted and repeated.

    RBD's own rollback would visit every object of the virtual size, and shrink a volume that has grown.
    """
    extents = await call(live.may_differ_from, saved, marker)
    progress.total_bytes += sum(length for _, length in extents)
    for batch in in_batches(extents):
        await call_each(
            lambda extent: _overwrite(live.image, extent[0], saved.read(*extent), live.read(*extent)), batch
        )
        progress.advance(sum(length for _, length in batch))
    await call(live.image.flush)


def _overwrite(image: Image, offset: int, data: bytes, present: bytes) -> None:
    for start, length in differences(data, present):
        if (part := data[start : start + length]) == bytes(length):
            image.write_zeroes(offset + start, length)
        else:
            image.write(offset + start, part)
