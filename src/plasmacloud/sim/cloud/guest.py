"""A guest's disk I/O, and QEMU's NBD client below it, which reconnects and repeats unanswered requests."""

import asyncio
import contextlib
import itertools
import math
import random
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field

from plasmacloud.base.address import parse_address
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.cloud.oracle import (
    AREAS,
    BLOCK_BYTES,
    ROOT,
    VOLUMES,
    DiskOracle,
    Write,
    blocks_of,
    labelled,
    locate,
)
from plasmacloud.sim.runtime.disk import SECTOR_BYTES
from plasmacloud.vmc.storage.shared.nbd import handshake

# These follow the NBD specification, and are deliberately not the server's definitions.
_REQUEST, _REPLY, _MAGIC = struct.Struct(">IHHQQI"), struct.Struct(">4xIQ"), 0x25609513
_READ, _WRITE, _FLUSH, _TRIM, _ZERO = 0, 1, 3, 4, 6
_FUA, _NO_HOLE = 1, 2

_CHUNK_BYTES = 64 << 10
_QUEUE_DEPTH = 8
_CONNECT_S, _RETRY_S, _STALL_S = 5.0, 0.5, 3.0
_HABIT_S = 30.0


@dataclass(slots=True)
class _Request:
    command: int
    offset: int
    length: int
    began_s: float
    message: bytes = b""
    write: Write | None = None
    flushes: list[Write] = field(default_factory=list)


class Guest:
    """One boot of a VM. After a live migration, `run` continues in another process with a higher ``generation``.

    Its habits change now and then, so that parts of the disk come to rest. Its requests in flight never overlap. A
    failed read is given up, which lets the guest continue beside a bad block. Each volume has a connection of its own.
    Any process may call its methods.
    """

    def __init__(self, oracle: DiskOracle, generation: int, rng: random.Random) -> None:
        self.oracle, self.generation = oracle, generation
        self.is_quiet = False
        """Whether it makes no requests but those of `read_all`, with a flush."""
        self.unread = oracle.areas if rng.random() < 0.5 else []
        self._rng, self._world = rng, oracle.world
        self._exports: dict[str, tuple[str, str]] = {}
        self._plugged = {ROOT}
        self._connections: dict[str, asyncio.StreamWriter] = {}
        self._unreadable: set[int] = set()  # the ruined blocks of the reads that have failed
        self._is_paused = False
        self._pending: dict[int, _Request] = {}
        self._handles = itertools.count(1)
        self._unflushed: list[Write] = []
        self._burst = 0
        self._recovery_reads = rng.choice((0, 5, 5))
        self._loop: asyncio.AbstractEventLoop | None = None
        self._attached, self._due = {volume: asyncio.Event() for volume in VOLUMES}, asyncio.Event()
        self._change_habits()

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return not self._pending

    @property
    def is_stalled(self) -> bool:
        return any(request.began_s + _STALL_S < self._world.now_s for request in self._pending.values())

    @property
    def has_read_all(self) -> bool:
        return not any(self._has(locate(address)[0]) for address, _ in self.unread)

    def _has(self, volume: str) -> bool:
        return volume in self._plugged

    def attach(self, address: str, export: str, volume: str = ROOT) -> None:
        """Connect a volume to this export, and give up its present connection."""
        self._exports[volume] = address, export
        self._plugged.add(volume)
        self._signal(self._attached[volume])

    def detach(self, volume: str = ROOT) -> None:
        self._exports.pop(volume, None)
        self._signal(self._attached[volume])

    def unplug(self, volume: str) -> None:
        """Disconnect a volume, and give up its requests."""
        self.detach(volume)
        self._plugged.discard(volume)
        self._unflushed = [it for it in self._unflushed if locate(it.extent[0])[0] != volume]
        self._pending = {handle: it for handle, it in self._pending.items() if locate(it.offset)[0] != volume}
        self.unread = [area for area in self.unread if area not in AREAS[volume]]

    def pause(self) -> None:
        """Begin no further request."""
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False
        self._signal(self._due)

    def hurry(self, requests: int) -> None:
        """Make this many requests in quick succession."""
        self._burst = requests
        if self._rng.random() < 0.3:
            self._change_habits()
        self._signal(self._due)

    def scatter(self) -> None:
        """Fill the queue with requests all over the disk, including the parts that were at rest."""
        self.hurry(2 * _QUEUE_DEPTH)
        self._areas = self.oracle.areas

    def read_all(self) -> None:
        """Read the whole disk. A range stays in ``unread`` until that has succeeded."""
        self.unread = self.oracle.areas
        self._signal(self._due)

    def _signal(self, event: asyncio.Event) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(event.set)

    async def run(self) -> None:
        """Use the disk until cancelled. Raises `Violation`."""
        self._loop, self._due = asyncio.get_running_loop(), asyncio.Event()
        await run_until_first_ends(*map(self._keep_connected, VOLUMES), self._submit())

    async def _keep_connected(self, volume: str) -> None:
        attached = self._attached[volume] = asyncio.Event()
        while True:
            attached.clear()
            if volume not in self._exports:
                await attached.wait()
                continue
            with contextlib.suppress(OSError, EOFError):
                await run_until_first_ends(self._use(volume, *self._exports[volume]), attached.wait())
            await wait_for_event(attached, _RETRY_S)

    async def _use(self, volume: str, address: str, export: str) -> None:
        reader, writer = await asyncio.wait_for(asyncio.open_connection(*parse_address(address)), _CONNECT_S)
        try:
            async with asyncio.timeout(_CONNECT_S):
                for exchange in (handshake.greet(export, tls=False), handshake.open_export(export)):
                    await handshake.run_async(exchange, reader.readexactly, writer.write)
            self.oracle.fence(self.generation)
            self._connections[volume] = writer
            self._send(self._pending.values(), volume)
            self.hurry(self._rng.choice((0, 10)))  # Applications have waited for the disk.
            await self._receive(volume, reader, writer)
        finally:
            self._connections.pop(volume, None)
            writer.transport.abort()

    def _send(self, requests: Iterable[_Request | None], only: str | None = None) -> None:
        """Send requests in one batch for each volume. Those of a disconnected one wait for its next connection."""
        located = [(locate(request.offset)[0], request.message) for request in requests if request]
        for volume, writer in self._connections.items():
            if only in (None, volume) and not writer.is_closing():
                writer.write(b"".join(message for its_volume, message in located if its_volume == volume))

    def _begin_flushes(self) -> list[_Request | None]:
        return [self._begin(_FLUSH, AREAS[volume][0][0], 0) for volume in self.oracle.volumes]

    async def _submit(self) -> None:
        rng = self._rng
        while True:
            self._due.clear()
            if not self._connections:
                await self._due.wait()
                continue
            if self._world.now_s > self._habits_end_s:
                self._change_habits()
            if not self._is_paused and len(self._pending) < _QUEUE_DEPTH:
                is_installing = not self.oracle.writes and rng.random() < 0.7  # Lost data shows only in a full disk.
                requests = [self._begin(_WRITE, *area) for area in self.oracle.areas[1:] if is_installing]
                while self.is_quiet and self._unreadable:  # This is one of the manual's remedies for a bad block.
                    requests.append(self._begin(_WRITE, self._unreadable.pop() * BLOCK_BYTES, BLOCK_BYTES))
                requests += [self._begin(_READ, *area) for area in self._due_reads()]
                requests += self._begin_flushes() if self.is_quiet and any(requests) else []
                requests += [self._choose() for _ in range(0 if self.is_quiet else rng.choice((1, 1, 1, 3)))]
                self._send(requests)
            self._burst = max(0, self._burst - 1)
            await wait_for_event(self._due, rng.expovariate(1 / (0.001 if self._burst else self._think_s)))

    def _due_reads(self) -> list[tuple[int, int]]:
        """Return the unread areas, or else what earlier guests were writing when they ended, which must not change."""
        if self.is_quiet or not self._recovery_reads or not self.has_read_all:
            return self.unread
        self._recovery_reads -= not self._burst
        # The writes of a rollback have no guest. They cover the whole disk, so their reads would keep out every write.
        earlier = (it for it in self.oracle.recent if it.guest not in (self, None))
        return [it.extent for it in earlier if it.acknowledged_s == math.inf]

    def _change_habits(self) -> None:
        rng = self._rng
        self._habits_end_s = self._world.now_s + rng.uniform(0, _HABIT_S)
        self._areas = rng.sample(self.oracle.areas, rng.choice((1, 1, 1, 2, len(self.oracle.areas))))
        self._think_s = rng.choice((0.15, 0.5, 2.0, 8.0))
        self._weights = rng.choice((1, 4)), 6, rng.choice((0, 1, 4)), rng.choice((0, 1, 3)), rng.choice((0, 1))
        self._fua_share = rng.choice((0.0, 0.1, 0.6))
        self._damaged_share = rng.choice((0.0, 0.5))

    def _choose(self) -> _Request | None:
        rng = self._rng
        (command,) = rng.choices((_READ, _WRITE, _FLUSH, _TRIM, _ZERO), self._weights)
        start, size_bytes = rng.choice(self._areas)
        if command == _FLUSH:
            return self._begin(_FLUSH, start, 0)
        if command == _TRIM and rng.random() < 0.1:
            return self._begin(_TRIM, start, size_bytes)
        if self.oracle.damaged and rng.random() < self._damaged_share:
            first, end = sorted(rng.sample(range(0, BLOCK_BYTES + 1, SECTOR_BYTES), 2))
            return self._begin(command, rng.choice(sorted(self.oracle.damaged)) * BLOCK_BYTES + first, end - first)
        (unit,) = rng.choices((SECTOR_BYTES, BLOCK_BYTES, _CHUNK_BYTES), (5, 8, 10 if command == _TRIM else 1))
        length = unit * rng.randint(1, 2 if unit == _CHUNK_BYTES else 5)
        offset = rng.randrange(0, size_bytes, unit)
        if rng.random() < 0.4:  # It begins at a boundary, ends there or crosses it.
            offset = max(0, rng.randrange(0, size_bytes, _CHUNK_BYTES) - rng.randrange(0, length + 1, unit))
        return self._begin(command, start + offset, min(length, size_bytes - offset))

    def _begin(self, command: int, offset: int, length: int) -> _Request | None:
        """Record and return a request for an address, or nothing if it is not possible now."""
        oracle, end, flags, data = self.oracle, offset + length, 0, b""
        volume, position = locate(offset)
        overlaps = length and any(it.offset < end and offset < it.offset + it.length for it in self._pending.values())
        if overlaps or volume not in oracle.volumes or not self._has(volume):
            return None
        request, handle = _Request(command, offset, length, self._world.now_s), next(self._handles)
        if command == _FLUSH:
            self._unflushed = [it for it in self._unflushed if it.flushed_s > request.began_s]
            request.flushes = [it for it in self._unflushed if locate(it.extent[0])[0] == volume]
        elif command != _READ:
            if command == _WRITE:
                data = labelled(f"{oracle.name} g{self.generation} #{oracle.writes}", offset, length)
            request.write = oracle.begin_write(self, self.generation, offset, data or bytes(length))
            flags = self._rng.choice((0, _NO_HOLE)) if command == _ZERO else 0
            if request.write and self._rng.random() < self._fua_share:
                flags, request.flushes = flags | _FUA, [request.write]
        request.message = _REQUEST.pack(_MAGIC, flags, command, handle, position if length else 0, length) + data
        self._pending[handle] = request
        return request

    async def _receive(self, volume: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def repeat(request: _Request) -> None:
            if not writer.is_closing():
                writer.write(request.message)

        while True:
            error, handle = _REPLY.unpack(await reader.readexactly(_REPLY.size))
            if (request := self._pending.get(handle)) is None:
                return  # Its volume was unplugged.
            if error and request.command != _READ:
                asyncio.get_running_loop().call_later(2 * _RETRY_S, repeat, request)
                continue
            if not error:
                self._complete(request, await reader.readexactly(request.length if request.command == _READ else 0))
            else:
                self._unreadable |= self.oracle.ruined.intersection(blocks_of(request.offset, request.length))
            self._pending.pop(handle, None)

    def _complete(self, request: _Request, data: bytes) -> None:
        if request.command not in (_READ, _FLUSH):
            self._unflushed = [*self._unflushed, self.oracle.acknowledge(request.write)]
        elif data and self.generation >= self.oracle.generation and locate(request.offset)[0] in self.oracle.volumes:
            self.oracle.check_read(self, request.offset, data)
            self.unread = [area for area in self.unread if area != (request.offset, request.length)]
        self.oracle.flush(request.flushes)
