"""Lets a replaced replica repair its disk's bad and doubtful blocks before it is deleted.

A rebuild copies those blocks as they are, so the server that returns afterwards may have their only intact copy.
"""

import asyncio
import contextlib

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Condition
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy
from plasmacloud.vmc.storage.builtin.engine.volume_repair import listed_chunks, read_local, recover_chunk
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.scrub.bad_blocks import check_connected
from plasmacloud.vmc.storage.builtin.scrub.disk_scrub import find_volume
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageRefused, OfferReplica
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.workers import in_thread


class Offers:
    """Offers the surplus replicas on ``server`` to their primaries."""

    def __init__(self, server: str, peers: Peers) -> None:
        self._server, self._peers = server, peers
        self._due: dict[str, tuple[DiskHandle, Copies]] = {}
        self._offered: dict[str, int] = {}  # by disk: the epoch
        self._wake = asyncio.Event()

    def has_offered(self, disk: DiskHandle, copies: Copies) -> bool:
        """Return whether a surplus replica was offered to its primary for repairs. If not, schedule the offer."""
        if not (is_done := self._offered.get(disk.name) == copies.epoch or not disk.volumes()):
            self._due[disk.name] = disk, copies
            self._wake.set()
        return is_done

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            for name in list(self._due):
                with contextlib.suppress(PlasmaError, OSError):  # The next `has_offered` schedules it again.
                    await self._offer(*self._due[name])
                del self._due[name]

    async def _offer(self, disk: DiskHandle, copies: Copies) -> None:
        async def supply(endpoint: ImageEndpoint) -> None:
            async with Connection(endpoint) as primary:
                answer = await primary.ask(OfferReplica(disk=disk.name, server=self._server))
                while answer.wanted:
                    frame = msgspec.msgpack.encode(await disk.run(_read, *answer.wanted))
                    answer = await primary.send(len(frame).to_bytes(4) + frame)

        await self._peers.fetch(supply, [copies.server])
        self._offered[disk.name] = copies.epoch


async def use_offer(disk: DiskHandle, copies: Copies, server: str, session: Session) -> None:
    """Ask the offering server for each chunk that this primary needs. Raises `ImageRefused` and ``OSError``."""
    await disk.run(_check_verified, server)
    for volume in disk.volumes():
        for chunk in await disk.run(_wanted, volume, server):
            await session.respond(Answer(wanted=(volume, chunk)))
            copy = msgspec.msgpack.decode(await session.receive_frame(2 * CHUNK_BYTES), type=ChunkCopy)
            await disk.run(_repair, copies, volume, chunk, {server: copy})


async def _read(disk: Disk, name: str, chunk: int) -> ChunkCopy:
    with contextlib.suppress(OSError):
        copy = await in_thread(read_local, find_volume(disk, name), chunk)
        return msgspec.structs.replace(copy, has_flushed=disk.replica_state().condition is Condition.SOUND)
    return ChunkCopy([])


async def _check_verified(disk: Disk, server: str) -> None:
    """Refuse the offer of a replica that must first verify the disk in a resync. It is then kept."""
    for volume in disk.replica.files.group.volumes.values():
        await in_thread(volume.file)
    if (verified_by := disk.replica_state().verified_by) is not None and server not in verified_by:
        raise ImageRefused(f"the replica on {server} has yet to verify data whose checksums were lost")


async def _wanted(disk: Disk, name: str, server: str) -> list[int]:
    return await in_thread(listed_chunks, find_volume(disk, name), server)


async def _repair(disk: Disk, copies: Copies, name: str, chunk: int, offered: dict[str, ChunkCopy]) -> None:
    group, volume = disk.replica.files.group, find_volume(disk, name)

    def repair() -> None:
        with group.lock:
            check_connected(disk, copies, volume)
            recover_chunk(volume, group.links(volume), chunk, offered=offered)

    await in_thread(repair)
