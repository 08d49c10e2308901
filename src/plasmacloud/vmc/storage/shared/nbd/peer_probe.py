"""Probes storage servers through an NBD export that touches no disk.

A connection whose peer is gone waits silently, and stalls its guest. Only a probe detects that. Silence does not show
which side is cut off, so an outage is *confirmed* only if it lasts while the store answers this process.

Four times a second, a storage server probes the servers with which it shares a disk, or is about to. Once a second, the
probe carries 10 KiB in each direction, so a path that drops large packets counts as down. During a fault, further
servers and hosts probe the affected servers, so that their results can be compared.
"""

import asyncio
import itertools
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.slow_peer import is_delivered
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import until_tick_s, wait_for_event
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.storage.shared.nbd.client import ANSWER_S, PULSE, NbdReader, connect
from plasmacloud.vmc.storage.shared.nbd.packet_loss import LossMeter, Segments, count_segments
from plasmacloud.vmc.storage.shared.tls import PoolTls, TlsMissing

CONFIRM_S: Final = 2.0
"""This is longer than a probe needs to reconnect after the local link has returned."""
_EVERY_S: Final = 0.25
_LARGE_EVERY_S: Final = 1.0
_TICK_S: Final = 0.25
_SLOW_REPLY_S: Final = 3.0
_GRACE_S: Final = 0.05

log = get_logger("pool")


class Response(Enum):
    PENDING = "pending"  # The first probe has not ended yet.
    ANSWERS = "answers"
    SILENT = "silent"
    REFUSES = "refuses"  # Its machine is reachable, but the server does not run or rejects the connection.


@dataclass
class Observation:
    """What the probes of one server have shown. Durations are counted in ticks, so a frozen observer adds nothing."""

    response: Response = Response.PENDING
    answered_at: float = 0.0
    """When the last answered probe was sent, in monotonic time."""
    interrupted_at: float = 0.0
    """When the network last lost a probe or its connection."""
    down_s: float = 0.0
    witnessed_s: float = 0.0
    """The time for which the store has been continuously reachable during this outage."""
    loss: LossMeter = field(default_factory=LossMeter)

    @property
    def is_down(self) -> bool:
        return self.response in (Response.SILENT, Response.REFUSES)

    @property
    def is_confirmed_down(self) -> bool:
        return self.witnessed_s >= CONFIRM_S


class PeerProbes:
    """The probes of some servers, while `run` is running. ``changed`` follows each observation that may matter."""

    def __init__(self, client: Client, changed: Callable[[], None], tls: PoolTls, every_s: float = _EVERY_S) -> None:
        self._client = client
        self._every_s = every_s
        self._changed = changed
        self._tls = tls
        self._probes: dict[str, tuple[_Probe, asyncio.Task[None]]] = {}
        self._news = asyncio.Event()

    @property
    def observations(self) -> Mapping[str, Observation]:
        return {name: probe.seen for name, (probe, _) in self._probes.items()}

    def follow(self, addresses: Mapping[str, str]) -> None:
        """Probe exactly these servers from now on."""
        for name, (probe, task) in list(self._probes.items()):
            if addresses.get(name) != probe.address:
                task.cancel()
                del self._probes[name]
        for name in addresses.keys() - self._probes.keys():
            probe = _Probe(name, addresses[name], self._notify, self._tls, self._every_s)
            self._probes[name] = probe, asyncio.create_task(probe.run())

    def hurry(self, name: str) -> None:
        """Send the next probe to a server at once, and report its result even if nothing has changed."""
        if name in self._probes:
            self._probes[name][0].hurried.set()

    async def run(self) -> None:
        """Time and confirm outages until cancelled, and then end all probes."""
        try:
            while True:
                self._news.clear()
                if any(seen.is_down for seen in self.observations.values()):
                    await self._tick()
                else:
                    await self._news.wait()
        finally:
            probes, self._probes = self._probes, {}
            await cancel_all(*(task for _, task in probes.values()))

    async def _tick(self) -> None:
        began = time.monotonic()
        await asyncio.sleep(_TICK_S)
        down = [seen for seen in self.observations.values() if seen.is_down]
        has_store = all(seen.is_confirmed_down for seen in down) or await self._store_answers()
        for seen in down:
            if seen.is_down:
                seen.down_s += min(time.monotonic() - began, 2 * _TICK_S)
                seen.witnessed_s = seen.witnessed_s + _TICK_S if has_store or seen.is_confirmed_down else 0.0
        self._changed()

    async def _store_answers(self) -> bool:
        try:
            await self._client.get(SERVERS, count_only=True, timeout=ANSWER_S)  # This read needs a quorum.
        except ClientError:
            return False
        return True

    def _notify(self) -> None:
        self._news.set()
        self._changed()


class _Probe:
    """Probes one server. A silent connection races against new ones.

    On a lossy link the old connection answers first. After an outage a new one does, because TCP has backed off.
    """

    def __init__(self, name: str, address: str, changed: Callable[[], None], tls: PoolTls, every_s: float) -> None:
        self.address = address
        self.seen = Observation()
        self.hurried = asyncio.Event()
        self._name, self._changed, self._tls, self._every_s = name, changed, tls, every_s
        self._established: asyncio.Task[None] | None = None  # the task of the connection that answered last
        self._socket: socket.socket | None = None  # of that connection
        self._failed_at = 0.0
        self._needs_connection = asyncio.Event()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as connections:
            while True:
                attempted = asyncio.Event()
                connections.create_task(self._use_connection(attempted))
                await wait_for_event(attempted, 2 * ANSWER_S)
                if not attempted.is_set() and self.seen.response is not Response.ANSWERS:
                    self._fail(Response.SILENT, TimeoutError())  # The handshake continues.
                await attempted.wait()
                await asyncio.sleep(self._every_s)
                await self._until_connection_is_needed()

    async def _until_connection_is_needed(self) -> None:
        """Wait for a failure. If the unanswered probe has reached the server's machine, wait a little longer."""
        while await self._needs_connection.wait():
            is_overdue = time.monotonic() > self._failed_at + _SLOW_REPLY_S
            if is_overdue or self._established is None or not is_delivered(self._socket):
                return
            await asyncio.sleep(_TICK_S)

    async def _use_connection(self, attempted: asyncio.Event) -> None:
        """Connect and probe. ``attempted`` is set when the first probe has ended."""
        try:
            async with connect(self.address, PULSE, self._tls) as reader:
                await self._probe_repeatedly(reader, attempted)
        except (OSError, EOFError, TimeoutError) as error:
            if self._established is asyncio.current_task():
                self._established, self.seen.interrupted_at = None, time.monotonic()
                self._fail(Response.SILENT, error)  # The next connection shows whether the server has ended.
            elif self.seen.response is not Response.ANSWERS:
                is_refusal = isinstance(error, ConnectionRefusedError | TlsMissing | ssl.SSLError)
                self._fail(Response.REFUSES if is_refusal else Response.SILENT, error)
        finally:
            attempted.set()

    async def _probe_repeatedly(self, reader: NbdReader, attempted: asyncio.Event) -> None:
        seen, counted = self.seen, Segments()
        for number in itertools.count():
            sent_at, is_awaited = time.monotonic(), self.hurried.is_set()
            self.hurried.clear()
            large = seen.loss.is_suspect or number % max(1, round(_LARGE_EVERY_S / self._every_s)) == 0
            await self._exchange(reader, large=large)
            if not number and not self._establish():
                return
            self._socket = reader.socket
            attempted.set()
            before, counted = counted, count_segments(reader.socket)
            self._succeed(sent_at, counted.since(before), is_awaited=is_awaited)
            await wait_for_event(self.hurried, until_tick_s(self._every_s))

    def _establish(self) -> bool:
        """Replace the old connection with that of this task, unless the old one has answered meanwhile."""
        if self._established is not None:
            if self.seen.response is Response.ANSWERS:
                return False
            self._established.cancel()
        if self.seen.is_down:
            self.seen.interrupted_at = time.monotonic()
        self._established = asyncio.current_task()
        return True

    async def _exchange(self, reader: NbdReader, *, large: bool) -> None:
        reply = asyncio.ensure_future(reader.exchange(large=large))
        try:
            for timeout_s in (ANSWER_S, _GRACE_S):  # If this process itself was stalled, the reply is already waiting.
                if not reply.done():
                    await asyncio.wait({reply}, timeout=timeout_s)
            if not reply.done():
                timeout = TimeoutError(f"no answer for {ANSWER_S:g} s")
                if self._established is not asyncio.current_task():
                    raise timeout
                self._fail(Response.SILENT, timeout)
            await reply  # A new connection that succeeds ends this wait.
        except BaseException:
            await cancel_all(reply)
            raise

    def _succeed(self, sent_at: float, segments: Segments, *, is_awaited: bool) -> None:
        seen = self.seen
        before = seen.response, seen.loss.is_lossy, seen.loss.is_suspect
        if seen.is_down and seen.answered_at:
            log.info("a storage server responds again", server=self._name)
        if seen.is_down and segments.lost:
            seen.interrupted_at = time.monotonic()
        seen.response, seen.answered_at, seen.down_s, seen.witnessed_s = Response.ANSWERS, sent_at, 0.0, 0.0
        seen.loss.observe(segments)
        self._needs_connection.clear()
        if is_awaited or before != (seen.response, seen.loss.is_lossy, seen.loss.is_suspect):
            self._changed()

    def _fail(self, response: Response, error: Exception) -> None:
        before, self.seen.response = self.seen.response, response
        self._needs_connection.set()
        if response is not before:
            self._failed_at = time.monotonic()
            if before is Response.ANSWERS or isinstance(error, TlsMissing | ssl.SSLError):
                log.warning("a storage server does not respond", server=self._name, problem=str(error) or "timeout")
            self._changed()
