"""The tunnel to another host's switch: one TCP connection for all networks.

Its send queue is bounded. No guest may queue more than the space that remains for the others, so a flooding guest loses
only its own frames and a quiet one always has room.
"""

import asyncio
import socket
import ssl
from collections import Counter
from typing import Final, Protocol, cast

from plasmacloud.rpc.peer.certificate import read_certificate
from plasmacloud.vmc.network.forwarding import MIN_FRAME
from plasmacloud.vmc.network.wire import BadMessage, Greeting, Unpacker, pack, pack_greeting, read_greeting

WAITING_BYTES: Final = 1 << 20
_DEAD_MS: Final = 5000
"""A connection is closed when the peer acknowledges nothing for this long."""
_GREETED_WITHIN_S: Final = 5.0


class Owner(Protocol):
    """The switch, as its tunnels see it."""

    def greeted(self, tunnel: "Tunnel", greeting: Greeting) -> None: ...
    def arrived(self, network: bytes, frame: bytes, tunnel: "Tunnel") -> None: ...
    def lost(self, tunnel: "Tunnel", problem: str) -> None: ...


class Tunnel(asyncio.Protocol):
    """One tunnel connection. ``greeting`` is sent first; ``called`` is the remote host if it is outgoing."""

    to_host = True

    def __init__(self, owner: Owner, greeting: Greeting, called: str = "") -> None:
        self.host = ""  # of the other side; known when it has greeted
        self.called = called
        self.encrypted = False
        self._owner = owner
        self._greeting = greeting
        self._unpacker = Unpacker()
        self._transport: asyncio.Transport | None = None
        self._outgoing: list[bytes] = []
        self._gathered = 0  # bytes in there
        self._shares: Counter[object] = Counter()  # by source: bytes queued since the queue was last empty
        self._problem = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Enable keepalives, check the peer's certificate if any, and send the greeting."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is one in all but name
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _DEAD_MS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        secured: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        self.encrypted = secured is not None
        if secured is not None and (problem := read_certificate(secured).problem):
            self.close(problem)
        else:
            self.greet(self._greeting)
            asyncio.get_running_loop().call_later(_GREETED_WITHIN_S, self._expect_greeting)

    def _expect_greeting(self) -> None:
        if not self.host:
            self.close("the peer sent no greeting in time")

    def greet(self, greeting: Greeting) -> None:
        """Send a greeting, regardless of the queue limit."""
        self._put(pack_greeting(greeting))

    def data_received(self, data: bytes) -> None:
        """Pass complete messages to the switch."""
        try:
            for network, body in self._unpacker.feed(data):
                if not network:
                    greeting = read_greeting(body)
                    self.host = self.host or greeting.host
                    self._owner.greeted(self, greeting)
                elif self.host and len(body) >= MIN_FRAME:
                    self._owner.arrived(network, body, self)
        except BadMessage as error:
            self.close(str(error))

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._owner.lost(self, self._problem or str(error or "closed by the peer"))

    def send(self, head: bytes, frame: bytes, source: object) -> None:
        """Queue a frame for the other host, or drop it if ``source`` has used up its share of the queue."""
        if self._transport is None:
            return
        waiting = self._transport.get_write_buffer_size() + self._gathered
        if not waiting:
            self._shares.clear()
        if self._shares[source] < WAITING_BYTES - waiting:
            self._shares[source] += len(frame)
            self._put(pack(head, frame))

    def _put(self, message: bytes) -> None:
        """Queue a message. All messages of one loop iteration are written together."""
        if not self._outgoing:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outgoing.append(message)
        self._gathered += len(message)

    def _flush(self) -> None:
        gathered, self._outgoing, self._gathered = b"".join(self._outgoing), [], 0
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(gathered)

    def close(self, problem: str) -> None:
        """Abort the connection, discarding queued frames. Idempotent."""
        self._problem = self._problem or problem
        if self._transport is not None:
            self._transport.abort()
