"""Repairs the blocks that a snapshot or a clone has copied as bad ones, once their *origin* has them again.

The origin is the disk that was copied. Its guest may have replaced a block by another version with the same CRC, so a
matching CRC is not enough. The origin supplies only what it has itself recovered, or what `verdict.is_original` proves.
"""

import contextlib
import itertools
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client, ClientError
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.records import VMS, VmSpec, decode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.model.snapshots import (
    SNAPSHOTS,
    decode_snapshots,
    is_snapshot_of,
    parse_snapshot_image,
    snapshot_image,
)
from plasmacloud.vmc.model.storage_records import ROOT, Copies, DiskServer
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.engine.verdict import is_original
from plasmacloud.vmc.storage.builtin.engine.volume_repair import read_local
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.scrub.bad_blocks import check_connected
from plasmacloud.vmc.storage.builtin.scrub.disk_scrub import find_volume
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, block_crcs
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES
from plasmacloud.vmc.storage.shared.images.connection import Connection
from plasmacloud.vmc.storage.shared.images.protocol import ListBadBlocks
from plasmacloud.vmc.storage.shared.workers import in_thread

_MAX_BLOCKS: Final = 1000
_BLOCKS_PER_REQUEST: Final = 100

Blocks = dict[int, bytes]


class OriginRepairs:
    def __init__(
        self, client: Client, server: DiskServer, disks: Mapping[str, DiskHandle], stored: StoredFiles, peers: Peers
    ) -> None:
        self._client, self._server, self._disks, self._stored = client, server, disks, stored
        self._recorded: dict[ScrubSubject, int] = {}  # the number of repaired chunks when a snapshot was found whole
        self._peers = peers

    async def repair(self) -> list[ScrubSubject]:
        """Try to repair each damaged snapshot and clone on this server, and return those that are whole or gone."""
        whole = []
        snapshots = [
            it
            for it, log in self._stored.damage.copy().items()
            if it.kind == "snapshot" and (log.unrepaired or log.repaired_chunks > self._recorded.get(it, 0))
        ]
        for subject in (*snapshots, *(each.subject for disk in self._disks.values() for each in disk.damage())):
            with contextlib.suppress(PlasmaError, ClientError, OSError):  # The next call tries again.
                if await (self._repair_clone if subject.kind == "disk" else self._repair_snapshot)(subject):
                    whole.append(subject)
        return whole

    async def _repair_snapshot(self, subject: ScrubSubject) -> bool:
        if not await in_thread((path := self._stored.path(subject)).exists):
            self._stored.damage.pop(subject, None)
            return True

        def repair() -> None:
            with self._stored.open(path) as file:
                file.repair_from(originals)

        lacking = await in_thread(self._stored.find_bad_blocks, path)
        originals = await self._ask_origin(snapshot_image(subject.name, subject.volume), lacking)
        await in_thread(repair)
        if (damage := self._stored.damage_of(subject)).unrepaired:
            return False
        for stored in await self._client.get(SNAPSHOTS, prefix=True):
            for it in decode_snapshots([stored]):
                if it.id == subject.name and subject.volume in it.bad_ranges:
                    left = {name: ranges for name, ranges in it.bad_ranges.items() if name != subject.volume}
                    if not await swap_record(self._client, it.key, stored, replace(it, bad_ranges=left)):
                        return False
        self._recorded[subject] = damage.repaired_chunks
        return True

    async def _repair_clone(self, subject: ScrubSubject) -> bool:
        copies = (await read_replica_status(self._client, with_trash=True)).copies.get(subject.name)
        stored = copies and (await self._client.get(VMS + copies.vm)).first
        if not (copies and stored and copies.server == self._server.name and (disk := self._disks.get(subject.name))):
            return False
        spec = decode_record(stored.value, VmSpec)
        image = {ROOT: spec.image, **{it.name: it.image for it in spec.volumes}}.get(subject.volume, "")
        lacking = await disk.run(_lacking, subject.volume) if parse_snapshot_image(image) else {}
        originals = await self._ask_origin(image, lacking)
        return bool(originals) and await disk.run(_restore, copies, subject.volume, originals)

    async def _ask_origin(self, image: str, lacking: Blocks) -> Blocks:
        """Return candidates for the bad blocks of a copy of ``image``. The caller must check their CRCs."""
        originals, blocks = Blocks(), iter(lacking.items())
        source = parse_snapshot_image(image)
        disks = (
            (await read_replica_status(self._client, with_trash=True)).of(self._server.pool)
            if source and lacking
            else {}
        )
        for name, origin in disks.items():
            while (
                source
                and is_snapshot_of(image, origin.uuid)
                and (some := dict(itertools.islice(blocks, _BLOCKS_PER_REQUEST)))
            ):
                request = ListBadBlocks(disk=name, volume=source[1], lacking=some)
                if origin.server == self._server.name and name in self._disks:
                    originals |= await self._disks[name].run(find_originals, request)
                for endpoint in (it for it in await self._peers.online() if it.server == origin.server):
                    async with Connection(endpoint) as primary:
                        originals |= (await primary.ask(request)).originals
        return originals


# The following functions run in the process of a disk.


async def find_originals(disk: Disk, request: ListBadBlocks) -> Blocks:
    def find() -> Blocks:
        volume, originals = find_volume(disk, request.volume), {}
        for block, damaged in request.lacking.items():
            if recovered := volume.damage.recovered.get(block):
                originals[block] = recovered
            elif (data := volume.read_intact(block * BLOCK_BYTES, len(damaged))) and is_original(data, damaged):
                originals[block] = data
        return originals

    return await in_thread(find) if request.volume in disk.volumes() else {}


async def _lacking(disk: Disk, name: str) -> Blocks:
    volume = find_volume(disk, name)
    skipped = volume.damage.unreadable_chunks()
    blocks = sorted(it for it in volume.damage.blocks.copy() if it // CHUNK_BLOCKS not in skipped)[:_MAX_BLOCKS]
    return await in_thread(
        lambda: {it: read_local(volume, it // CHUNK_BLOCKS).blocks[it % CHUNK_BLOCKS] or b"" for it in blocks}
    )


async def _restore(disk: Disk, copies: Copies, name: str, originals: Blocks) -> bool:
    """Write the blocks that are still bad and have their expected CRCs, and return whether none is left."""
    group, volume = disk.replica.files.group, find_volume(disk, name)

    def restore() -> None:
        for block, data in originals.items():
            with group.lock:
                check_connected(disk, copies, volume)
                offset = block * BLOCK_BYTES
                if block in volume.damage.blocks and volume.checksums.expected(offset, len(data)) == [block_crcs(data)]:
                    volume.damage.record_recovery(block, data)
                    group.write(SimpleNamespace(closed=False), volume, offset, len(data), data, int)
        group.flush_and_wait(volume)

    await in_thread(restore)
    return not volume.damage.unrepaired
