"""A guest's disk I/O, and QEMU's NBD client below it, which reconnects and repeats unanswered requests."""

import asyncio
import contextlib
import itertools
import math
import random
import struct
from dataclasses import dataclass, field

from plasmacloud.base.address import parse_address
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.cloud.oracle import AREAS, BLOCK_BYTES, DiskOracle, Write, labelled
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
    failed read is given up, which lets the guest continue beside a bad block. Any process may call its methods.
    """

    def __init__(self, oracle: DiskOracle, generation: int, rng: random.Random) -> None:
        self.oracle, self.generation = oracle, generation
        self.is_quiet = False
        """Whether it makes no requests but those of `read_all`, with a flush."""
        self.unread = list(AREAS) if rng.random() < 0.5 else []
        self._rng, self._world = rng, oracle.world
        self._export: tuple[str, str] | None = None
        self._is_paused = False
        self._pending: dict[int, _Request] = {}
        self._handles = itertools.count(1)
        self._unflushed: list[Write] = []
        self._burst = 0
        self._recovery_reads = rng.choice((0, 5, 5))
        self._loop: asyncio.AbstractEventLoop | None = None
        self._attached, self._due = asyncio.Event(), asyncio.Event()
        self._change_habits()

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return not self._pending

    @property
    def is_stalled(self) -> bool:
        return any(request.began_s + _STALL_S < self._world.now_s for request in self._pending.values())

    def attach(self, address: str, export: str) -> None:
        """Connect to this export, and give up the present connection."""
        self._export = address, export
        self._signal(self._attached)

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
        self._areas = list(AREAS)

    def read_all(self) -> None:
        """Read the whole disk. A range stays in ``unread`` until that has succeeded."""
        self.unread = list(AREAS)
        self._signal(self._due)

    def _signal(self, event: asyncio.Event) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(event.set)

    async def run(self) -> None:
        """Use the disk until cancelled. Raises `Violation`."""
        self._loop, self._attached, self._due = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()
        while True:
            self._attached.clear()
            if self._export is not None:
                with contextlib.suppress(OSError, EOFError):
                    await run_until_first_ends(self._use(*self._export), self._attached.wait())
            await wait_for_event(self._attached, _RETRY_S)

    async def _use(self, address: str, export: str) -> None:
        reader, writer = await asyncio.wait_for(asyncio.open_connection(*parse_address(address)), _CONNECT_S)
        try:
            async with asyncio.timeout(_CONNECT_S):
                for exchange in (handshake.greet(export, tls=False), handshake.open_export(export)):
                    await handshake.run_async(exchange, reader.readexactly, writer.write)
            self.oracle.fence(self.generation)
            writer.write(b"".join(request.message for request in self._pending.values()))
            await run_until_first_ends(self._receive(reader, writer), self._submit(writer))
        finally:
            writer.transport.abort()

    async def _submit(self, writer: asyncio.StreamWriter) -> None:
        rng = self._rng
        while not writer.is_closing():
            self._due.clear()
            if self._world.now_s > self._habits_end_s:
                self._change_habits()
            is_ready = not self._is_paused and len(self._pending) < _QUEUE_DEPTH
            if is_ready:
                is_installing = not self.oracle.writes and rng.random() < 0.7  # Lost data shows only in a full disk.
                messages = [self._begin(_WRITE, *area) for area in AREAS[1:] if is_installing]
                messages += [self._begin(_READ, *area) for area in self.unread or self._interrupted_writes()]
                messages += [self._begin(_FLUSH, 0, 0)] if self.is_quiet and any(messages) else []
                messages += [self._choose() for _ in range(0 if self.is_quiet else rng.choice((1, 1, 1, 3)))]
                writer.write(b"".join(messages))
            self._burst = max(0, self._burst - 1)
            await wait_for_event(self._due, rng.expovariate(1 / (0.001 if self._burst else self._think_s)))

    def _interrupted_writes(self) -> list[tuple[int, int]]:
        """Return what earlier guests were writing when they ended. It may be old or new, but must not change."""
        if self.is_quiet or not self._recovery_reads:
            return []
        self._recovery_reads -= not self._burst
        return [it.extent for it in self.oracle.recent if it.guest is not self and it.acknowledged_s == math.inf]

    def _change_habits(self) -> None:
        rng = self._rng
        self._habits_end_s = self._world.now_s + rng.uniform(0, _HABIT_S)
        self._areas = rng.sample(AREAS, rng.choice((1, 1, 1, 2, len(AREAS))))
        self._think_s = rng.choice((0.15, 0.5, 2.0, 8.0))
        self._weights = rng.choice((1, 4)), 6, rng.choice((0, 1, 4)), rng.choice((0, 1, 3)), rng.choice((0, 1))
        self._fua_share = rng.choice((0.0, 0.1, 0.6))

    def _choose(self) -> bytes:
        rng = self._rng
        (command,) = rng.choices((_READ, _WRITE, _FLUSH, _TRIM, _ZERO), self._weights)
        if command == _FLUSH:
            return self._begin(_FLUSH, 0, 0)
        start, size_bytes = rng.choice(self._areas)
        (unit,) = rng.choices((SECTOR_BYTES, BLOCK_BYTES, _CHUNK_BYTES), (5, 8, 10 if command == _TRIM else 1))
        length = unit * rng.randint(1, 2 if unit == _CHUNK_BYTES else 5)
        offset = rng.randrange(0, size_bytes, unit)
        if rng.random() < 0.4:  # It begins at a boundary, ends there or crosses it.
            offset = max(0, rng.randrange(0, size_bytes, _CHUNK_BYTES) - rng.randrange(0, length + 1, unit))
        return self._begin(command, start + offset, min(length, size_bytes - offset))

    def _begin(self, command: int, offset: int, length: int) -> bytes:
        """Record a request and return its message, or nothing if the request is not possible now."""
        oracle, end, flags, data = self.oracle, offset + length, 0, b""
        if any(other.offset < end and offset < other.offset + other.length for other in self._pending.values()):
            return b""
        request, handle = _Request(command, offset, length, self._world.now_s), next(self._handles)
        if command == _FLUSH:
            request.flushes = self._unflushed = [it for it in self._unflushed if it.flushed_s > request.began_s]
        elif command != _READ:
            if not oracle.damaged.isdisjoint(range(offset // BLOCK_BYTES, -(-end // BLOCK_BYTES))):
                return b""
            if command == _WRITE:
                data = labelled(f"{oracle.name} g{self.generation} #{oracle.writes}", offset, length)
            request.write = oracle.begin_write(self, self.generation, offset, data or bytes(length))
            flags = self._rng.choice((0, _NO_HOLE)) if command == _ZERO else 0
            if request.write and self._rng.random() < self._fua_share:
                flags, request.flushes = flags | _FUA, [request.write]
        request.message = _REQUEST.pack(_MAGIC, flags, command, handle, offset, length) + data
        self._pending[handle] = request
        return request.message

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def repeat(request: _Request) -> None:
            if not writer.is_closing():
                writer.write(request.message)

        while True:
            error, handle = _REPLY.unpack(await reader.readexactly(_REPLY.size))
            request = self._pending[handle]
            if error and request.command != _READ:
                asyncio.get_running_loop().call_later(2 * _RETRY_S, repeat, request)
                continue
            if not error:
                self._complete(request, await reader.readexactly(request.length if request.command == _READ else 0))
            del self._pending[handle]

    def _complete(self, request: _Request, data: bytes) -> None:
        if request.command not in (_READ, _FLUSH):
            self._unflushed = [*self._unflushed, self.oracle.acknowledge(request.write)]
        elif data and self.generation >= self.oracle.generation:
            self.oracle.check_read(self, request.offset, data)
            self.unread = [area for area in self.unread if area != (request.offset, request.length)]
        self.oracle.flush(request.flushes)
