"""The I/O driver for this store's replicas: it feeds them ticks and messages, writes the WAL and sends their output."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.logging import get_logger
from plasmacloud.flaredb.errors import RegionUnavailable, TooManySamples
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.groups.group_member import GroupMember, Outcome
from plasmacloud.flaredb.groups.multi_raft import MultiRaft
from plasmacloud.flaredb.node.peers import SelectedKeys, StoreCall, StoreLinks
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.sites.changes import RegionChanges, read_changes
from plasmacloud.flaredb.storage import checkpoints
from plasmacloud.flaredb.storage.blocks import DamagedReplica
from plasmacloud.flaredb.storage.checkpoints import RegionCheckpoint
from plasmacloud.flaredb.storage.commands import OutdatedEpoch, Selection, encode
from plasmacloud.flaredb.storage.region_data import RegionData
from plasmacloud.flaredb.storage.samples import SeriesSet
from plasmacloud.raft.codec import decode_message, encode_message
from plasmacloud.raft.errors import StateLost
from plasmacloud.raft.messages import Message as RaftMessage
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import make_entry
from plasmacloud.rpc.bulk import Bytes, Message

TICK_S: Final = 0.05
COMMIT_S: Final = 5.0
_PART_BYTES: Final = 4 << 20
_READERS: Final = 16
_ROOM_BYTES: Final = 4 << 20

log = get_logger("flaredb")


class HostedReplica:
    """A replica on this store. ``saved`` is its last checkpoint, taken at series change count ``saved_changes``."""

    def __init__(self, member: int, saved: RegionCheckpoint, data: RegionData, state: GroupState) -> None:
        self.data = data
        self.group = GroupMember(member, state, data.apply, random.Random())
        self.saved, self.saved_changes, self.saved_s = saved, 0, time.monotonic()
        self.fetched: int | None = None
        self.compacted: object = None  # the last state in which no compaction was due


class RegionStore:
    """The replicas hosted by this process.

    ``damaged`` lists the members that the placement driver must replace. While the disk is ``full``, the store stops
    participating in Raft, so that other stores take over leadership. ``on_rules`` is set while it runs the rules.
    """

    def __init__(self, directory: StoreDirectory, links: StoreLinks) -> None:
        self.directory, self.links, self.wal = directory, links, directory.wal
        self.groups = MultiRaft(self.wal.last_index())
        self.replicas: dict[int, HostedReplica] = {}
        self.damaged: set[int] = set()
        self.full = False
        self._failure: Exception | None = None
        self._turn_due = False
        self._readers = ThreadPoolExecutor(_READERS, "select")
        self.on_rules: Callable[[Bytes], Awaitable[bytes]] | None = None
        self.wal.on_fatal, links.answer, links.on_lost = self.fail, self._answer, self.groups.store_lost
        self._recover()

    def start(self, member: int, saved: RegionCheckpoint, data: RegionData, state: GroupState) -> None:
        """Start a replica and add it to its Raft group."""
        self.replicas[member] = HostedReplica(member, saved, data, state)
        self.groups.members[member] = self.replicas[member].group

    def stop(self, member: int) -> None:
        """Stop a replica. Requests that are waiting for it time out."""
        self.replicas.pop(member, None)
        self.groups.members.pop(member, None)

    def note_damage(self, member: int, error: Exception) -> None:
        """Mark a replica as damaged. It keeps voting until it is replaced."""
        if member not in self.damaged:
            self.damaged.add(member)
            log.error("replica is damaged and will be rebuilt from the other replicas", problem=str(error))

    def fail(self, error: Exception) -> None:
        """Stop all writing and sending, and make `run` raise ``error``."""
        self._failure = self._failure or error

    async def run(self) -> None:
        """Tick the groups until cancelled, and then transfer the leadership of any that this store leads."""
        try:
            while self._failure is None:
                self.full = not self.wal.has_space_for(_ROOM_BYTES)
                if not self.full:
                    self.groups.tick()
                    self._turn()
                await asyncio.sleep(TICK_S)
        except asyncio.CancelledError:
            for group in self.groups.members.values():
                group.hand_over()
            self._turn()
            await asyncio.sleep(2 * TICK_S)
            self.fail(StorageError("the store is shutting down"))
            raise
        raise self._failure

    async def propose(self, member: int, command: bytes) -> bytes:
        """Propose a command and return its result once a majority has it on disk, or raise `RegionUnavailable`."""
        return await self._wait(lambda outcome: self._replica(member).group.propose(command, outcome))

    async def select(self, member: int, selection: Selection) -> SeriesSet:
        """Select samples with a linearizable read. Failures raise `PlasmaError`."""
        await self._wait(self._replica(member).group.read)
        view = self._replica(member).data.view()
        try:
            return await asyncio.get_running_loop().run_in_executor(self._readers, view.select, selection)
        except DamagedReplica as error:
            if {*view.blocks} <= {
                *self._replica(member).data.blocks
            }:  # Otherwise a compaction may have removed the file.
                self.note_damage(member, error)
            raise

    async def changes(self, member: int, since: int) -> RegionChanges:
        """Return what was written after a log index, with a linearizable read."""
        await self._wait(self._replica(member).group.read)
        replica = self._replica(member)
        return await read_changes(replica.data, replica.group.log, since, replica.group.raft.applied)

    def _recover(self) -> None:
        found = {}
        for member in (member for member, has in self.directory.label.members.items() if has):
            try:
                sync_directory(self.directory.of(member))  # The last process may have ended right after a rename.
                saved = checkpoints.read_checkpoint(self.directory.of(member))
                state = msgspec.structs.replace(saved.group, tail=[*saved.group.tail])
                if state.sequence > self.groups.sequence:
                    raise DamagedReplica("the write-ahead log is older than the replica's checkpoint")
                found[member] = saved, checkpoints.load(self.directory.of(member), saved), state
            except (OSError, DamagedReplica) as error:
                self.note_damage(member, error)
        for sequence, write in self.directory.writes():
            if write.member in found:
                found[write.member][2].replay(sequence, write)
                self.groups.written[write.member] = sequence
        for member, each in found.items():
            self.start(member, *each)

    def _replica(self, member: int) -> HostedReplica:
        if member not in self.replicas or self.full or self._failure is not None:
            raise RegionUnavailable("a store's disk is full" if self.full else "the replica is not running")
        return self.replicas[member]

    async def _wait(self, ask: Callable[[Outcome], None]) -> bytes:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bytes | None] = loop.create_future()

        def outcome(result: bytes | None) -> None:
            if not future.done():
                future.set_result(result)

        ask(outcome)
        self._turn_soon()
        timer = loop.call_later(COMMIT_S, outcome, None)
        result = await future
        timer.cancel()
        if result is None:
            raise RegionUnavailable("the region has no leader or no quorum")
        return result

    def _turn_soon(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        if self._failure is not None:
            return
        try:
            writes, messages = self.groups.turn(self.wal.durable_index)
            if writes:
                entry = make_entry(1, self.groups.sequence, EntryKind.COMMANDS, encode(writes))
                self.wal.append(None, [entry], self._turn_soon)
        except Exception as error:  # noqa: BLE001 - continuing after a partial turn is unsafe
            self.fail(error)
            return
        for store, some in messages.items():
            if store == self.links.own:
                self._step(some)
            else:
                self.links.post(store, encode([encode_message(message) for message in some]))

    def _step(self, messages: list[RaftMessage]) -> None:
        if not self.full:
            try:
                self.groups.step(messages)
            except StateLost as error:
                self.fail(error)
            self._turn_soon()

    async def _answer(self, method: int, head: Bytes, body: Bytes) -> Message:
        match method:
            case StoreCall.RAFT:
                self._step([decode_message(each) for each in msgspec.msgpack.decode(head)])
            case StoreCall.PROPOSE:
                return b"", await self.propose(msgspec.msgpack.decode(head)[0], bytes(body))
            case StoreCall.SELECT:
                return await self._answer_select(*msgspec.msgpack.decode(head, type=tuple[int, Selection]))
            case StoreCall.CHANGES:
                return b"", encode(await self.changes(*msgspec.msgpack.decode(head, type=tuple[int, int])))
            case StoreCall.EXTENT:
                await self._wait(self._replica(member := msgspec.msgpack.decode(head)[0]).group.read)
                return encode(self._replica(member).data.extent()), b""
            case StoreCall.CHECKPOINT:
                return encode(self._replica(msgspec.msgpack.decode(head)[0]).saved), b""
            case StoreCall.FILE:
                return b"", await self._part(*msgspec.msgpack.decode(head))
            case StoreCall.RULES:
                if self.on_rules is None:
                    raise RegionUnavailable("this store does not evaluate the rules")
                return b"", await self.on_rules(head)
            case _ if method != StoreCall.PING:
                raise RegionUnavailable(f"this release does not support the store call {method}")
        return b"", b""

    async def _answer_select(self, member: int, selection: Selection) -> Message:
        try:
            found = await self.select(member, selection)
        except TooManySamples:
            return b"", b""
        except OutdatedEpoch as refusal:
            return b"", encode(refusal.descriptor)
        keys = SelectedKeys(found.keys, [*found.histograms]) if found.histograms else found.keys
        return encode(keys), b"".join([found.offsets.data, found.times.data, found.values.data])

    async def _part(self, member: int, name: str, offset: int) -> bytes:
        """Read a chunk of a checkpoint file. The file is verified before its first chunk, so damage is not copied."""
        directory = self.directory.of(member)
        for file in self._replica(member).saved.files():
            if file.name == name:
                try:
                    if not offset:
                        await asyncio.to_thread(file.read, directory)
                    return await asyncio.to_thread(_read_part, directory / name, offset)
                except (OSError, DamagedReplica) as error:
                    if file in self._replica(member).saved.files():
                        self.note_damage(member, error)
        raise RegionUnavailable(f"checkpoint file {name} is no longer available")


def _read_part(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(_PART_BYTES)
