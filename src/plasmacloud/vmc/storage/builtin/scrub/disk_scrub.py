"""The parts of a scrub that run in the process of a disk. The functions raise ``OSError``."""

from collections.abc import AsyncGenerator

from plasmacloud.vmc.model.scrubs import ScrubSubject, WalkProgress
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.replication.volume_walk import Walk, walk_volume
from plasmacloud.vmc.storage.shared.workers import in_thread


async def follow_walk(
    subject: ScrubSubject, walk: Walk, damage: DamageLog, region: int
) -> AsyncGenerator[WalkProgress, None]:
    """Run a scrub of one file from ``region`` on. Yield the progress after each step, and once more at the end."""
    earlier_repairs, is_done = damage.repaired_chunks, False
    while not is_done:
        step = await in_thread(lambda: next(walk, None))
        (region, read_bytes), is_done = step or (region, 0), step is None
        yield WalkProgress(region, read_bytes, damage.repaired_chunks - earlier_repairs, damage.summary(subject))


async def count_secondaries(disk: Disk, volume: str) -> int:
    """Return the number of secondaries that are connected and have finished their resync."""
    return len(_identical_links(disk, find_volume(disk, volume)))


async def is_unverified(disk: Disk, name: str) -> bool:
    volume = find_volume(disk, name)
    return bool(volume.damage.provenance)


async def discard_invalid_checksums(disk: Disk, volume: str) -> None:
    """Discard the checksums that release 0.2.0 has made invalid. The caller holds the lock of the disk's handle."""
    find_volume(disk, volume)
    await disk.replica.files.update_metadata()


async def scrub_volume(disk: Disk, subject: ScrubSubject, region: int) -> AsyncGenerator[WalkProgress, None]:
    group, volume = disk.replica.files.group, find_volume(disk, subject.volume)
    links = _identical_links(disk, volume)
    await in_thread(volume.file)
    if volume.checksums.uncertain and not (disk.may_settle and len(links) == len(group.links(volume))):
        raise OSError("its replicas have not been compared since a crash")
    async for progress in follow_walk(subject, walk_volume(group, volume, links, region), volume.damage, region):
        yield progress._replace(secondaries=len(links))
    await close_if_unused(disk)


async def close_if_unused(disk: Disk) -> None:
    if not (disk.state().open or disk.replica.mirrors or disk.replica_state().incoming):
        await in_thread(disk.replica.files.group.close)


def find_volume(disk: Disk, name: str) -> Volume:
    if (volume := disk.replica.files.group.volumes.get(name)) is None:
        raise FileNotFoundError
    return volume


def _identical_links(disk: Disk, volume: Volume) -> list[Link]:
    return [link for link in disk.replica.files.group.links(volume) if link.identical]
