"""Finds the blocks in which a stopped VM's disks differ from a backup, so that a restore in place sends only those."""

import contextlib
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.backup.services.vms import checkpoint_of
from plasmacloud.base.logging import get_logger
from plasmacloud.base.throttling import throttled
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.storage.shared.block_set import BlockSet, pieces
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

_LISTED_BYTES: Final = 8 << 30

log = get_logger("backup")


class Differences(NamedTuple):
    """The chunks of each volume outside which it equalled the backup at ``checkpoint``."""

    checkpoint: str
    masks: dict[str, BlockSet]


async def find_differences(
    client: Client,
    tls: TlsFiles | None,
    spec: VmSpec,
    reader: ChunkReader,
    volumes: Collection[str],
    verify: bool = True,
    say: Callable[[str], None] = lambda _: None,
) -> Differences | None:
    """Return the differences, or None if the disks must be replaced whole, as in Ceph.

    Bad blocks count as differences. Without ``verify``, they are looked for only in volumes with known damage.
    """
    since = checkpoint_of(reader.manifest, spec)
    try:
        if any(each.shared for each in (await image_servers(client, spec.pool, tls))[spec.pool]):
            return None
        bad = {volume: BlockSet(unit_bytes=CHUNK_BYTES) for volume in volumes}
        async with open_disk(client, spec, tls, since=since) as disk:  # Repairs count as changes, so they come first.
            report = throttled(say)
            for volume in (it for it in volumes if disk.verifies and (verify or it in disk.damaged)):
                for window in pieces([(0, size_bytes := disk.sizes.get(volume, 0))], _LISTED_BYTES):
                    report(f"checking the disk {volume or ROOT_DISK} for damage: {100 * window[0] // size_bytes} %")
                    bad[volume].update(BlockSet.of(await disk.bad_chunks(volume, window), CHUNK_BYTES))
        async with open_disk(client, spec, tls, since=since) as disk:
            return Differences(disk.checkpoint, {it: await _of_volume(disk, reader, it, bad[it]) for it in volumes})
    except (ImageRefused, ChunkDamaged) as error:
        log.info("cannot compare the disks with the backup; restoring all data", vm=spec.name, reason=str(error))
        return None


async def _of_volume(disk: RemoteVolumes, reader: ChunkReader, volume: str, bad: BlockSet | None = None) -> BlockSet:
    """Return the changes since the backup if the disk knows them, and otherwise compare the digests of its data."""
    bad = bad or BlockSet(unit_bytes=CHUNK_BYTES)
    listed = BlockSet(bad.bits, CHUNK_BYTES)
    is_tracked = volume in disk.incremental and volume not in disk.unverified  # Damage is in no list of changes.
    for window in pieces([(0, disk.sizes.get(volume, 0))], _LISTED_BYTES):
        for extent in await disk.extents(volume, changed=is_tracked, within=window):
            listed.add(*extent)
    if is_tracked:
        return listed
    differing = BlockSet(listed.bits, CHUNK_BYTES)
    async for page in reader.pages(volume):
        differing.update(BlockSet.of((extent[:2] for extent in page.extents), CHUNK_BYTES))
    async with contextlib.aclosing(reader.read_allocated(volume, only=listed.without(bad).within)) as stream:
        async for ranges, data in stream:
            position = 0
            for offset, length in ranges:
                saved = data[position : (position := position + length)]
                live, _ = await disk.read_blocks(volume, offset, saved, with_crcs=False)
                for at in range(-offset % CHUNK_BYTES, length - CHUNK_BYTES + 1, CHUNK_BYTES):
                    if live[at : at + CHUNK_BYTES] == saved[at : at + CHUNK_BYTES]:
                        differing.remove(offset + at, CHUNK_BYTES)
    return differing
