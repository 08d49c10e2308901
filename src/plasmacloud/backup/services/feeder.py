"""Sends backups to the disks that are being restored live, because storage servers cannot read a destination.

Every backup scheduler watches the storage servers' records for such disks, and tries each one that has no feeder. Only
the disk knows what is missing, so any machine can continue another's work, and a running feeder needs no store.

A restore belongs to the machine that delivers blocks. A feeder whose reads fail or hang resigns, and then lets the
machines that have not failed go first, and after them those that have waited longest.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from plasmacloud.backup.catalog.registry import Destination, Destinations, existing_home
from plasmacloud.backup.chunks.extents import without
from plasmacloud.backup.chunks.manifest import StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.holds import hold_id
from plasmacloud.backup.jobs.store import DESTINATIONS, machines_with_access
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.live_restore import hold_for_disk
from plasmacloud.backup.services.vm_secrets import open_vm_secrets
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, KeyValue
from plasmacloud.vmc.model.live_restores import LiveRestore, parse_live_restore
from plasmacloud.vmc.model.records import SERVERS, decode_record
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.storage.shared.block_set import BlockSet, grouped, pieces
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, Range, intersection, joined
from plasmacloud.vmc.storage.shared.images import feeding
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import (
    READ_BYTES,
    FeedDisk,
    FeederNotNeeded,
    refusal_from,
)

_AHEAD_BYTES = 512 << 10
"""What a guest waits for is fetched in aligned pieces of this size."""
_WANTED_AT_ONCE: Final = 8
_END: Final = 1 << 60  # A volume may have grown since its backup.
_QUIET_S: Final = 0.2
"""The background copy waits until guests have wanted nothing for this long."""
_MOST_YIELDED: Final = 3
"""It waits at most this many times as long as it has worked, so that a busy guest cannot keep it from finishing."""
_RETRY_S: Final = 2.0
_HANDICAPS_S: Final = (0.0, 2.0, 4.0)
"""How long a machine waits before it asks for a restore without a feeder. The index is its number of failures."""
_LOSS_HANDICAPS_S: Final = (*_HANDICAPS_S, 8.0, 16.0)
"""Before a range may count as lost, a machine that is slow to open the backup must have had its turn too."""
_FIRST_TIMEOUT_S: Final = 10.0
"""The time for one read. It doubles whenever it runs out, because the destination may be slow for every machine."""
_STALLED_S: Final = 120.0
_TURN_S: Final = 30.0
"""While only unreadable ranges are missing, the machines take turns at this interval, as any may be repaired."""
_OFFER_S: Final = 240.0
"""While a guest waits for an unreadable range, the restore is offered this often. Each turn begins with a scan."""

_Piece = tuple[list[Range], bytes | None]

log = get_logger("backup")


class _Target(NamedTuple):
    pool: str
    server: str
    lease: int  # A server that has lost power closes no connection, but returns with another lease.
    request: FeedDisk


@dataclass
class _Attempts:
    """What a machine remembers of its earlier turns at one restore."""

    readers: tuple[str, ...] = ()
    failures: int = 0  # since it last delivered data without lacking any
    turns_waited: int = 0  # the turns of other machines since its last failure
    timeout_s: float = _FIRST_TIMEOUT_S
    slow_at_s: float = 0.0  # when a read last took long
    lost: dict[str, list[Range]] = field(default_factory=dict)
    cause: str = ""  # of the latest addition to ``lost``
    declined: set[feeding.Wanted] = field(default_factory=set)  # the wanted spans for which it has resigned
    declined_at_s: float = 0.0
    next_turn_s: float = 0.0

    @property
    def has_others(self) -> bool:
        """Whether another machine could try what this one has failed on."""
        return len(self.readers) > 1

    @property
    def handicap_s(self) -> float:
        """How long it waits before it asks for the restore. This shrinks, so that no two machines shut out a third."""
        handicaps_s = _LOSS_HANDICAPS_S if self.problem else _HANDICAPS_S
        share = max(0.0, 1 - self.turns_waited / (2 * len(self.readers)))
        return share * handicaps_s[min(self.failures, len(handicaps_s) - 1)]

    def note_read(self, volume: str, ranges: list[Range]) -> None:
        """Forget all failures if one of these ranges was among them, because an outage has then ended."""
        if (lost := self.lost.get(volume)) and any(intersection(sorted(ranges), lost)):
            self.lost = {}

    def declines(self, span: feeding.Wanted) -> bool:
        """Return whether to resign now for a span that a guest waits for and that this machine cannot read."""
        if not self.has_others or (span in self.declined and time.monotonic() < self.declined_at_s + _OFFER_S):
            return False
        self.declined.add(span)
        self.declined_at_s = time.monotonic()
        return True

    @property
    def problem(self) -> str:
        lost_bytes = sum(length for ranges in self.lost.values() for _, length in ranges)
        return f"cannot read {format_size(lost_bytes)} of the backup: {self.cause}" if lost_bytes else ""

    def poll(self, problem: str = "", *, resigns: bool = False) -> feeding.Poll:
        return feeding.Poll(problem=problem or self.problem, lost=self.lost, readers=self.readers, resigns=resigns)


def _update_readers(attempts: Mapping[FeedDisk, _Attempts], view: Mapping[str, KeyValue]) -> None:
    for request, each in attempts.items():
        if source := parse_live_restore(request.rollback):
            offers = (stored for key, stored in view.items() if key.startswith(DESTINATIONS))
            if (readers := machines_with_access(offers, source.destination)) != each.readers:
                each.readers, each.timeout_s = readers, _FIRST_TIMEOUT_S


class Feeder:
    """The feeder of one ``machine``."""

    def __init__(self, client: Client, machine: str, tls: TlsFiles | None, destinations: Destinations) -> None:
        self._client, self._machine, self._tls, self._destinations = client, machine, tls, destinations

    async def run(self) -> None:
        """Feed disks until cancelled."""
        tasks: dict[_Target, asyncio.Task[None]] = {}
        attempts: dict[FeedDisk, _Attempts] = {}
        try:
            while True:
                with contextlib.suppress(PlasmaError):
                    async with self._client.mirror([SERVERS, DESTINATIONS]) as mirror:
                        while True:
                            revision, feeders = mirror.revision, dict(self._targets(mirror.view))
                            attempts = {it.request: attempts.get(it.request, _Attempts()) for it in feeders}
                            _update_readers(attempts, mirror.view)
                            targets = {each for each, feeder in feeders.items() if feeder in ("", self._machine)}
                            for target in (tasks.keys() & feeders.keys()) - targets:
                                attempts[target.request].turns_waited += 1
                            await cancel_all(*[tasks.pop(each) for each in list(tasks) if each not in targets])
                            for target in sorted(targets - tasks.keys(), key=repr):
                                tasks[target] = asyncio.create_task(self._persist(target, attempts[target.request]))
                            await mirror.changed(revision, _STALLED_S)
                await asyncio.sleep(_RETRY_S)
        finally:
            await cancel_all(*tasks.values())

    def _targets(self, view: Mapping[str, KeyValue]) -> Iterator[tuple[_Target, str]]:
        """Yield each restore with its feeder."""
        servers = (each for key, each in view.items() if key.startswith(SERVERS))
        for stored in (each for each in servers if b'"rollback"' in each.value):  # Others need no decoding.
            server = decode_record(stored.value, DiskServer)
            for disk, progress in server.restores.items():
                request = FeedDisk(disk=disk, rollback=progress.rollback, feeder=self._machine)
                yield _Target(server.pool, server.name, stored.lease, request), progress.feeder

    async def _persist(self, target: _Target, attempts: _Attempts) -> None:
        logged = ""
        while source := parse_live_restore(target.request.rollback):
            if attempts.has_others:
                await asyncio.sleep(attempts.handicap_s)
            async with contextlib.AsyncExitStack() as stack:
                primary = None
                try:
                    endpoints = (await image_servers(self._client, target.pool, self._tls))[target.pool]
                    for endpoint in (each for each in endpoints if each.server == target.server):
                        primary = await stack.enter_async_context(_Primary(endpoint, target.request))
                        await self._feed(primary, source, target.request.disk, attempts)
                except FeederNotNeeded:
                    pass
                except Exception as error:
                    problem, attempts.failures = str(error) or "timeout", attempts.failures + 1
                    attempts.turns_waited = 0
                    if problem != logged:
                        is_bug = not isinstance(error, PlasmaError | OSError)
                        facts = {"disk": target.request.disk, "problem": (logged := problem)}
                        log.warning("cannot continue a live restore; retrying", **facts, exc_info=is_bug)
                    if primary is not None:
                        with contextlib.suppress(PlasmaError):
                            await primary.call(attempts.poll(problem, resigns=True))
            await asyncio.sleep(_RETRY_S)

    async def _feed(self, primary: "_Primary", source: LiveRestore, disk: str, attempts: _Attempts) -> None:
        folder, problem = f"vms/{source.taken_as}", StorageError(f"there is no destination {source.destination!r}")

        async def find(destination: Destination) -> tuple[BackupDestination, Backup]:
            place = (await existing_home(self._client, destination)).below(folder)
            for backup in (each for each in await place.backups() if hold_id(each) == source.backup):
                return place, backup
            raise StorageError(f"{destination.place} no longer has the backup {source.backup_name}")

        for each in (await self._destinations.by_place(self._client)).values():
            if each.label == source.destination:
                try:
                    place, backup = await self._destinations.with_deadline(each, functools.partial(find, each))
                    break
                except PlasmaError as error:
                    problem = StorageError(str(error))
        else:
            raise problem
        with contextlib.suppress(PlasmaError):  # A restored store may have forgotten the hold.
            await self._client.txn(hold_for_disk(backup, disk))
        async with open_chunks(place, backup, each.read_key(), folder) as reader:
            await open_vm_secrets(self._client, reader, source.volumes)
            await _Transfer(primary, reader, source.volumes, attempts).run()


class _Primary(contextlib.AsyncExitStack):
    """The connections to a disk's primary. Calls may overlap, and raise `ImageRefused`."""

    def __init__(self, endpoint: ImageEndpoint, request: FeedDisk) -> None:
        super().__init__()
        self._endpoint, self._request, self._idle = endpoint, request, list[Connection]()

    async def call(self, call: feeding.Call) -> feeding.Reply:
        if self._idle:
            connection = self._idle.pop(0)  # In this order, none stays idle until the server closes it.
        else:
            connection = await self.enter_async_context(Connection(self._endpoint))
            await connection.ask(self._request)
        frame = await connection.exchange(msgspec.msgpack.encode(call), _STALLED_S)
        self._idle.append(connection)
        if (reply := msgspec.msgpack.decode(frame, type=feeding.Reply)).problem:
            raise refusal_from(reply.kind, reply.problem)
        return reply


class _Transfer:
    """Sends an opened backup: first what guests wait for, and meanwhile all the rest."""

    def __init__(self, primary: _Primary, reader: ChunkReader, volumes: tuple[str, ...], attempts: _Attempts) -> None:
        self._primary, self._reader, self._attempts = primary, reader, attempts
        self._files = {volume: reader.manifest.files[volume] for volume in volumes}
        self._fetching: dict[feeding.Wanted, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(_WANTED_AT_ONCE)
        self._wanted_at, self._resumed_at = 0.0, time.monotonic()
        self._done_bytes, self._total_bytes = 0, sum(file.data_bytes for file in self._files.values())

    async def run(self) -> None:
        """Send until cancelled, or until the primary refuses because nothing is missing.

        Raises `PlasmaError`, also to let another machine try the ranges that this one cannot read.
        """
        await self._poll()
        try:
            await run_until_first_ends(self._serve_guests(), self._copy_all())
        finally:
            await cancel_all(*self._fetching.values())

    async def _poll(self) -> list[feeding.Wanted]:
        poll = msgspec.structs.replace(
            self._attempts.poll(),
            known=tuple(each for each, task in self._fetching.items() if not task.done()),
            done_bytes=self._done_bytes,
            total_bytes=self._total_bytes,
        )
        return (await self._primary.call(poll)).wanted

    async def _serve_guests(self) -> None:
        while True:
            wanted = await self._poll()
            for each in [each for each, task in self._fetching.items() if task.done()]:
                self._fetching.pop(each).result()
            for each in (each for each in wanted if each not in self._fetching):
                self._fetching[each] = asyncio.create_task(self._fetch(*each))

    async def _fetch(self, volume: str, offset: int, length: int) -> None:
        start, end = offset - offset % _AHEAD_BYTES, offset + length + -(offset + length) % _AHEAD_BYTES
        async with self._turns:
            lost_bytes = await self._copy(volume, start, end, is_wanted=True)
        self._wanted_at = time.monotonic()
        if lost_bytes:
            if self._attempts.declines((volume, start, end - start)):
                raise StorageError(self._attempts.problem)
            await asyncio.sleep(_RETRY_S)
            self._reader.retry_unreadable()

    async def _copy_all(self) -> None:
        attempts = self._attempts
        while True:
            spans = [(volume, *span) for volume, file in self._files.items() for span in _spans(file)]
            self._done_bytes = 0
            for volume, start, end, data_bytes in sorted(spans, key=lambda each: each[3] > 0):
                done_bytes = self._done_bytes + data_bytes
                lost_bytes = await self._copy(volume, start, end, is_empty=not data_bytes)
                self._done_bytes = done_bytes - min(data_bytes, lost_bytes)
            if attempts.problem and attempts.has_others and time.monotonic() >= attempts.next_turn_s:
                attempts.next_turn_s = time.monotonic() + _TURN_S * len(attempts.readers)
                raise StorageError(attempts.problem)
            await asyncio.sleep(10 * _RETRY_S)
            self._reader.retry_unreadable()
            self._reader.damaged.clear()  # A later backup or the operator may have repaired the chunks.

    async def _copy(self, volume: str, start: int, end: int, *, is_empty: bool = False, is_wanted: bool = False) -> int:
        """Send the missing blocks of a span. Note the ranges that cannot be read, and return their size."""
        attempts, offset, lost = self._attempts, start, list[Range]()
        while offset < end:
            listed = await self._primary.call(feeding.ListMissing(volume, offset, end, is_empty))
            async with contextlib.aclosing(_blocks(self._reader, volume, listed.missing, lost)) as stream:
                while piece := await self._next(stream):
                    if piece[1]:
                        attempts.note_read(volume, piece[0])
                    await self._primary.call(feeding.Fill(volume, *piece, is_wanted))
                    if piece[1] and not any(attempts.lost.values()):
                        attempts.failures = 0
                    if not is_wanted:
                        self._done_bytes += len(piece[1] or b"")
                        await self._yield_to_guests()
            offset = listed.end
        if lost:
            attempts.cause = next(reversed(self._reader.damaged.values()), attempts.cause)
        if (lost := joined(sorted(lost))) or attempts.lost.get(volume):
            elsewhere = without(attempts.lost.get(volume, ()), [(start, end - start)])
            attempts.lost[volume] = joined(sorted([*elsewhere, *lost]))
        return sum(length for _, length in lost)

    async def _next(self, stream: AsyncGenerator[_Piece, None]) -> _Piece | None:
        """Return the next piece. Raises `StorageError` if the destination hangs."""
        attempts, began_s, reading = self._attempts, time.monotonic(), asyncio.ensure_future(anext(stream, None))
        try:
            while not (await asyncio.wait([reading], timeout=_RETRY_S))[0]:
                attempts.slow_at_s = time.monotonic()
                if attempts.slow_at_s >= began_s + (timeout_s := attempts.timeout_s):
                    attempts.timeout_s = min(2 * timeout_s, _STALLED_S)
                    raise StorageError(f"the destination has delivered nothing for {timeout_s:g} s")
        finally:
            await cancel_all(*[reading] * (not reading.done()))
        if time.monotonic() > attempts.slow_at_s + _STALLED_S:
            attempts.timeout_s = _FIRST_TIMEOUT_S
        return reading.result()

    async def _yield_to_guests(self) -> None:
        async for _ in Polling(min(_RETRY_S, _MOST_YIELDED * (time.monotonic() - self._resumed_at)), _QUIET_S / 20):
            if time.monotonic() > self._wanted_at + _QUIET_S and all(each.done() for each in self._fetching.values()):
                break
        self._resumed_at = time.monotonic()


def _spans(file: StoredFile) -> Iterator[tuple[int, int, int]]:
    """Divide a volume into the regions of its backup and the gaps between them. Yield their limits and their data."""
    paging, at = file.paging, 0
    regions = {number: each.data_bytes for number, each in paging.regions.items()} if paging else {0: file.data_bytes}
    step = paging.region_bytes if paging else file.size_bytes + -file.size_bytes % BLOCK_BYTES
    for number, data_bytes in sorted(regions.items()):
        yield at, number * step, 0
        yield number * step, (at := (number + 1) * step), data_bytes
    yield at, _END, 0


async def _blocks(
    reader: ChunkReader, volume: str, missing: list[Range], lost: list[Range]
) -> AsyncGenerator[_Piece, None]:
    """Yield the content of the ``missing`` blocks, except for those that touch a range which is added to ``lost``.

    Zeros come last, because only then is it certain that the backup has no data for them.
    """
    wanted, zeros, partial = BlockSet.of(missing), BlockSet.of(missing), dict[int, bytearray]()
    span = (missing[0][0], sum(missing[-1]) - missing[0][0]) if missing else (0, 0)
    async with contextlib.aclosing(reader.read_allocated(volume, lost.append, wanted.within, span=span)) as stream:
        async for ranges, data in stream:
            whole, parts, position = list[Range](), list[memoryview](), 0
            for offset, length in ranges:
                zeros.remove(offset, length)
                for at, count in pieces([(offset, length)], BLOCK_BYTES if (offset | length) % BLOCK_BYTES else _END):
                    part = memoryview(data)[position : (position := position + count)]
                    if count % BLOCK_BYTES:  # The block is the last one, or continues in another chunk.
                        block = partial.setdefault(at - at % BLOCK_BYTES, bytearray(BLOCK_BYTES))
                        block[at % BLOCK_BYTES : at % BLOCK_BYTES + count] = part
                    else:
                        whole.append((at, count))
                        parts.append(part)
            yield whole, b"".join(parts)
    damaged = BlockSet.of(lost)
    for group in grouped([(at, BLOCK_BYTES) for at in partial if at // BLOCK_BYTES not in damaged], READ_BYTES):
        yield group, b"".join(partial[at] for at, _ in group)
    if rest := list(zeros.without(damaged).within(0, _END)):
        yield rest, None
