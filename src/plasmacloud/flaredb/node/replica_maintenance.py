"""Maintenance of replica files: creation, checkpointing, fetching, scrubbing and deletion."""

import asyncio
import errno
import shutil
import time
from collections import defaultdict
from typing import Final

import msgspec

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.flaredb import records
from plasmacloud.flaredb.groups.group_log import first_state
from plasmacloud.flaredb.node.peers import StoreCall
from plasmacloud.flaredb.node.region_store import HostedReplica, RegionStore
from plasmacloud.flaredb.records import Region, RegionMap, store_of
from plasmacloud.flaredb.storage import checkpoints
from plasmacloud.flaredb.storage.blocks import DamagedReplica, StoredFile
from plasmacloud.flaredb.storage.checkpoints import CheckpointWriter, RegionCheckpoint
from plasmacloud.flaredb.storage.commands import encode
from plasmacloud.flaredb.storage.compaction import due_blocks

_HEAD_SAMPLES: Final = 2_000_000
_HEAD_ENTRIES: Final = 100_000
_KEPT_BYTES: Final = 2 << 20
_KEPT_FORWARDED_BYTES: Final = 16 << 20
"""A longer log spares a forwarder that is briefly behind from sending a whole block again."""
_WAIT_S: Final = 30.0
_SCRUB_BYTES_PER_S: Final = 20 << 20

log = get_logger("flaredb")


class ReplicaMaintenance:
    """Periodic maintenance steps for this store's replicas. Each may raise `PlasmaError` or `OSError`."""

    def __init__(self, client: Client, store: RegionStore, seal_every_s: float) -> None:
        self._client = client
        self._store = store
        self._links = store.links
        self._directory = store.directory
        self._seal_every_s = seal_every_s
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._swept: RegionMap | None = None

    async def follow_placement(self) -> None:
        """Create and delete replicas to match the placement, and give each its desired membership."""
        for hosted in self._store.replicas.values():
            if hosted.data.descriptor is not None:
                self._links.learn(hosted.data.descriptor)
        now, store = self._links.map, self._store
        if now is not self._swept:
            await self._delete_obsolete(now)
        unrecorded = {}
        for tenant, region in now.regions():
            for member in (*region.members, *region.leaving):
                if store_of(member) == self._links.own and member not in self._directory.label.members:
                    await self._create(member, region)
                if (replica := store.replicas.get(member)) is None:
                    continue
                replica.group.wanted = region.version, frozenset(region.members)
                if member in store.damaged:  # the replacement fetches its data from the leader
                    replica.group.hand_over()
                recorded = self._directory.label.origins.get(member)
                if recorded is None or (tenant.epoch and not recorded.epoch):
                    unrecorded[member] = tenant.origin(region)
                elif region.first == region.end and recorded.heir != (heir := tenant.heir_of(region).id):
                    unrecorded[member] = msgspec.structs.replace(recorded, heir=heir)
        if unrecorded and not store.full:
            await asyncio.to_thread(self._directory.note_origins, unrecorded)

    async def seal(self) -> None:
        """Write the checkpoints that are due, then release the part of the write-ahead log that no replica needs."""
        store = self._store
        for member in list(store.replicas):
            replica = store.replicas.get(member)
            if replica is None or self._locks[member].locked():
                continue
            async with self._locks[member]:
                if await self._is_due(member, replica):
                    await self._seal(member, replica)
        if store.replicas.keys() == {member for member, has in self._directory.label.members.items() if has}:
            needed = [each.saved.group.sequence for member, each in store.replicas.items() if self._is_unsaved(member)]
            if (sequence := min([store.wal.durable_index, *needed])) > store.wal.log_mark.index:
                store.wal.mark(sequence, 1, b"")

    async def fetch(self) -> None:
        """Fetch the leader's checkpoint for each replica that cannot catch up from the log."""
        for member, replica in list(self._store.replicas.items()):
            if replica.group.offered_by:
                async with self._locks[member]:
                    try:
                        if member in self._store.replicas:
                            await self._fetch(member, replica, replica.group.offered_by)
                    except PlasmaError as error:
                        log.warning("replica rebuild failed; retrying", problem=str(error))
                    finally:
                        replica.group.offered_by, replica.fetched = 0, None

    async def scrub(self) -> None:
        """Verify the checksum of every replica file."""
        for member, replica in list(self._store.replicas.items()):
            for file in replica.saved.files():
                try:
                    await asyncio.to_thread(file.read, self._directory.of(member))
                except DamagedReplica as error:
                    if self._store.replicas.get(member) is replica and file in replica.saved.files():
                        self._store.note_damage(member, error)
                await asyncio.sleep(file.size / _SCRUB_BYTES_PER_S)

    async def _create(self, member: int, region: Region) -> None:
        path = self._directory.of(member)
        saved = RegionCheckpoint(group=first_state(member, region.founders, self._store.wal.durable_index))
        await asyncio.to_thread(path.mkdir, exist_ok=True)
        await asyncio.to_thread(checkpoints.write_checkpoint, path, saved)
        await asyncio.to_thread(self._directory.note, member, has=True)
        self._store.start(member, saved, checkpoints.load(path, saved), saved.group)

    async def _delete_obsolete(self, now: RegionMap) -> None:
        label = self._directory.label
        obsolete = {member for member in now.retired - now.members() if store_of(member) == self._links.own}
        obsolete |= {member for member, origin in label.origins.items() if now.is_obsolete(member, origin)}
        try:
            if not now.deleted <= label.deleted:
                await asyncio.to_thread(self._directory.note_deleted, now.deleted)
        finally:  # A deletion must also work on a full disk.
            for member in obsolete:
                if not self._locks[member].locked():
                    await self._delete(member)
        self._swept = None if obsolete else now

    async def _delete(self, member: int) -> None:
        self._store.stop(member)
        self._store.damaged.discard(member)
        await asyncio.to_thread(shutil.rmtree, self._directory.of(member), ignore_errors=True)
        if (retirement := self._links.map.view.get(f"{records.RETIRED}{member}")) and retirement.value:
            await asyncio.to_thread(self._directory.note_merged, int(retirement.value))
        await asyncio.to_thread(self._directory.note, member, has=False)
        if member in self._links.map.retired:
            await self._client.delete(f"{records.RETIRED}{member}")

    def _is_unsaved(self, member: int) -> bool:
        return self._store.groups.written.get(member, 0) > self._store.replicas[member].saved.group.sequence

    async def _is_due(self, member: int, replica: HostedReplica) -> bool:
        data = replica.data
        return not self._store.full and (
            data.head_samples >= _HEAD_SAMPLES
            or replica.group.raft.applied - replica.saved.group.applied >= _HEAD_ENTRIES
            or (self._is_unsaved(member) and time.monotonic() - replica.saved_s >= self._seal_every_s)
            or (member not in self._store.damaged and await self._needs_compaction(replica))
        )

    async def _needs_compaction(self, replica: HostedReplica) -> bool:
        """Plan a compaction, unless there has been no checkpoint, deletion or expiry since the last empty plan."""
        data = replica.data
        if replica.compacted == (state := (replica.saved_s, len(data.tombstones), data.floor_ms)):
            return False
        if await asyncio.to_thread(due_blocks, data.blocks, [*data.tombstones], data.floor_ms):
            return True
        replica.compacted = state
        return False

    async def _seal(self, member: int, replica: HostedReplica) -> None:
        state, changes = replica.group.capture(self._store.groups.sequence), replica.data.series.changes
        sealing = CheckpointWriter(
            replica.data, state, replica.saved.keys if changes == replica.saved_changes else None
        )
        await self._durable(state.sequence)
        path = self._directory.of(member)
        try:
            replica.saved = await asyncio.to_thread(sealing.write, path, compact=member not in self._store.damaged)
        except DamagedReplica as error:
            self._store.note_damage(member, error)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # it is unknown which checkpoint is on disk
                self._store.fail(StorageError(f"cannot write to {path}: {error}"))
                raise
            log.warning("not enough disk space for a checkpoint; retrying", path=str(path))
            await asyncio.sleep(1)
        else:
            replica.saved_changes, replica.saved_s = changes, time.monotonic()
            sealing.finish(replica.saved)
            forwarded = any(tenant.forward and member in region.members for tenant, region in self._links.map.regions())
            replica.group.saved(state, _KEPT_FORWARDED_BYTES if forwarded else _KEPT_BYTES)
        await asyncio.to_thread(checkpoints.remove_unreferenced, path)

    async def _fetch(self, member: int, replica: HostedReplica, leader: int) -> None:
        """Download and adopt the leader's checkpoint, reusing the files of an earlier attempt."""
        path, store = self._directory.of(member), self._store
        head, _ = await self._links.call(store_of(leader), StoreCall.CHECKPOINT, encode([leader]), timeout_s=_WAIT_S)
        offered, done = msgspec.msgpack.decode(head, type=RegionCheckpoint), 0
        if replica.group.adopted(offered.group, 0) is None:
            return
        total = sum(file.size for file in offered.files())
        for file in offered.files():
            replica.fetched, done = 100 * done // total, done + file.size
            if not (path / file.name).exists():
                await asyncio.to_thread(write_durably, path / file.name, await self._download(leader, file))
        data = await asyncio.to_thread(checkpoints.load, path, offered)
        if (state := replica.group.adopted(offered.group, store.groups.sequence)) is None:
            return
        store.stop(member)
        saved = msgspec.structs.replace(offered, group=state)
        try:
            await self._durable(state.sequence)
            await asyncio.to_thread(checkpoints.write_checkpoint, path, saved)
        except OSError as error:
            store.fail(StorageError(f"cannot write to {path}: {error}"))
            raise
        store.start(member, saved, data, state)
        log.info("replica rebuilt from the leader's checkpoint", member=member, size_bytes=total)
        await asyncio.to_thread(checkpoints.remove_unreferenced, path)

    async def _download(self, leader: int, file: StoredFile) -> memoryview:
        data = bytearray()
        while len(data) < file.size:
            asked = encode([leader, file.name, len(data)])
            _, part = await self._links.call(store_of(leader), StoreCall.FILE, asked, timeout_s=_WAIT_S)
            if not part:
                break
            data += part
        if crc32(data) != file.checksum:
            raise StorageError(f"{file.name} failed its checksum after download")
        return memoryview(data)

    async def _durable(self, sequence: int) -> None:
        """Wait until the write-ahead log is durable up to ``sequence``.

        A checkpoint must not be ahead of the log, because a crash would then cause sequence numbers to be reused.
        """
        async with asyncio.timeout(_WAIT_S):
            while self._store.wal.durable_index < sequence:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
