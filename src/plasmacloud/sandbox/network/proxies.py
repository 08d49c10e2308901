"""A network for kernels without namespaces: all hosts share loopback, and each link in use has a TCP proxy.

A cut link accepts connections but forwards nothing. Data waits, as it would in the sender's kernel, and is delivered
when the link heals; so is the closing of a connection. Unlike with a real cut, a new connection appears to open, but it
never reaches the server if it is abandoned before the link heals. The counters count the held data.

On an impaired link, a lost chunk is delayed instead, as if TCP had retransmitted it.
"""

import asyncio
import random
import socket
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence

from plasmacloud.base.process import free_ports
from plasmacloud.sandbox.network.base import LOOPBACK, DirectedLink, Network, Stopped
from plasmacloud.sandbox.network.impairment import Carried, ImpairedLink, impaired_links

_CHUNK_BYTES = 65_536
_EARLY_BYTES = 1 << 20
"""The most data accepted from a client whose connection cannot be forwarded yet."""
_UNDER_WAY = 64
"""The most chunks of one connection that can be in transit on a slow link."""
_SENT_AGAIN_S = 0.2
"""TCP's minimum retransmission timeout."""
_BACKLOG = 512


class ProxyNetwork(Network):
    """A `Network` built from loopback proxies. `reach` creates the proxies, so call it before `start`."""

    kind = "proxies on loopback"
    unit = "pieces"

    def __init__(self, services: Mapping[str, Sequence[int]]) -> None:
        super().__init__(services)
        self._listeners: dict[tuple[str, str, int], socket.socket] = {}
        self._servers: list[asyncio.Server] = []
        self._carrying: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._held: dict[DirectedLink, list[int]] = defaultdict(lambda: [0, 0])
        self._lines: dict[DirectedLink, ImpairedLink] = {}
        self._rng = random.Random()

    def open(self) -> None:
        pass

    async def start(self) -> None:
        for (src, dst, port), listener in self._listeners.items():
            serve = self._handler(src, dst, port)
            self._servers.append(await asyncio.start_server(serve, sock=listener))

    def inside(self, host: str, *, refuses_root: bool = False) -> tuple[str, ...]:
        return ()

    def listen(self, host: str) -> str:
        return LOOPBACK

    def reach(self, src: str, dst: str, port: int) -> tuple[str, int]:
        assert src in self.hosts
        assert port in self.services[dst], f"port {port} is not a declared service of {dst}"
        key = src, dst, port
        if key not in self._listeners:
            (own,) = free_ports(1)
            self._listeners[key] = socket.create_server((LOOPBACK, own), backlog=_BACKLOG)
        return LOOPBACK, int(self._listeners[key].getsockname()[1])

    async def _apply(self) -> None:
        self._held.clear()
        self._lines = impaired_links(self.impaired, self._lines, self._rng)
        self._changed.set()
        self._changed = asyncio.Event()

    async def stopped(self) -> dict[DirectedLink, Stopped]:
        return {way: Stopped(*self._held[way]) for way in self.ways}

    async def carried(self) -> dict[DirectedLink, Carried]:
        return {way: line.carried for way, line in self._lines.items()}

    def close(self) -> None:
        for task in self._carrying:
            task.cancel()
        for server in self._servers:
            server.close()
        for listener in self._listeners.values():
            listener.close()
        self._servers.clear()
        self._listeners.clear()

    # -- forwarding --------------------------------------------------------------------------------------------

    def _handler(self, src: str, dst: str, port: int):  # type: ignore[no-untyped-def]
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._carrying.add(task)
            task.add_done_callback(self._carrying.discard)
            await self._carry(DirectedLink(src, dst), port, reader, writer)

        return serve

    async def _carry(
        self, way: DirectedLink, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until both sides have closed or one fails."""
        back = DirectedLink(way.dst, way.src)
        other: asyncio.StreamWriter | None = None
        try:
            early = await self._opened(way, back, reader)
            if early is None:
                return
            inner, other = await asyncio.open_connection(LOOPBACK, port)
            other.write(early)
            await asyncio.gather(self._pump(way, reader, other), self._pump(back, inner, writer))
        except OSError:
            pass
        except asyncio.CancelledError:
            pass  # the network is closed
        finally:
            for each in (writer, other):
                if each is not None:
                    each.transport.abort()

    async def _opened(self, way: DirectedLink, back: DirectedLink, reader: asyncio.StreamReader) -> bytes | None:
        """Wait until both directions are open. Return the data received so far, or None if the client gave up."""

        async def pass_both() -> None:
            await self._pass(way, 0)
            await self._pass(back, 0)

        early = b""
        passing = asyncio.create_task(pass_both())
        reading: asyncio.Task[bytes] | None = None
        try:
            await asyncio.sleep(0)
            while not passing.done() and len(early) < _EARLY_BYTES:
                reading = asyncio.create_task(reader.read(_CHUNK_BYTES))
                await asyncio.wait({passing, reading}, return_when=asyncio.FIRST_COMPLETED)
                if reading.done():
                    early += (data := reading.result())
                    if not data:
                        return None
            await passing
            return early
        finally:
            passing.cancel()
            if reading is not None and not reading.done():
                reading.cancel()
                await asyncio.wait({reading})  # A stream allows only one reader at a time.

    async def _pump(self, way: DirectedLink, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward each chunk at its arrival time, then forward the end of the stream."""
        coming: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_UNDER_WAY)

        async def read() -> None:
            while data := await reader.read(_CHUNK_BYTES):
                await coming.put((self._arrival_s(way, len(data)), data))
            await coming.put((self._arrival_s(way, 0), b""))

        async def write() -> None:
            while True:
                due_s, data = await coming.get()
                await asyncio.sleep(due_s - time.monotonic())
                await self._pass(way, len(data))
                if not data:
                    return
                writer.write(data)
                await writer.drain()

        is_broken = False
        try:
            async with asyncio.TaskGroup() as both_ends:
                both_ends.create_task(read())
                both_ends.create_task(write())
        except* ConnectionError:
            is_broken = True  # Before Python 3.11.4, an error that is raised here is wrapped in a group.
        if is_broken:
            await self._pass(way, 0)  # A connection reset cannot cross a cut either.
            raise ConnectionResetError("one end has closed the connection")
        writer.write_eof()

    def _arrival_s(self, way: DirectedLink, size: int) -> float:
        """Return the arrival time of a chunk that is sent now."""
        now_s = time.monotonic()
        line = self._lines.get(way)
        if line is None:
            return now_s
        return line.arrival_s(now_s, size) + _SENT_AGAIN_S * line.loses(now_s)

    async def _pass(self, way: DirectedLink, size: int) -> None:
        """Wait until the link is open, counting held chunks. Size 0 stands for opening or closing a connection."""
        counted = False
        while way in self.ways:
            if not counted:
                counted = True
                held = self._held[way]
                held[0] += 1
                held[1] += size
            await self._changed.wait()
