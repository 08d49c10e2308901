"""One TCP connection between two members. The dialling side sends frames, and the listening side receives them.

A link handles its handshake, its outgoing queue and the time of last contact. Its owner,
`plasmacloud.rpc.peer.transport.PeerTransport`, decides about admission, loss reports and reconnection.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from typing import Protocol, cast

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls_errors import describe_tls_error
from plasmacloud.base.transports import close_once
from plasmacloud.rpc.peer.certificate import PeerCertificate, read_certificate
from plasmacloud.rpc.peer.frames import FRAME_HEADER, FrameParser, FrameType
from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.peer.wire import (
    DIALER_GREETING,
    DIALER_OPEN,
    LISTENER_GREETING,
    MAX_DATA_BYTES,
    NOTHING,
    Hello,
    Identity,
    PeerRefusal,
    Welcome,
    decode_hello,
    decode_refusal,
    decode_stamp,
    decode_welcome,
    encode_hello,
    encode_refusal,
    encode_stamp,
    encode_welcome,
    listener_open,
)

_JOIN_BELOW_BYTES = 256 * 1024  # up to here one buffer is cheaper for the kernel than a list of small ones
_TCP_THIN_LINEAR_TIMEOUTS = 16  # linux/tcp.h; the socket module does not name it
_MAX_PONG_BACKLOG_BYTES = 64 * 1024
_ALIVE = encode_stamp(FrameType.PONG, 0)


class LinkOwner(Protocol):
    """The callbacks through which a link reports to its transport. All are called on the event loop."""

    on_frame: Callable[[int, bytes], None]  # a DATA frame arrived from this member
    on_batch_end: Callable[[], None]  # all DATA frames of one read were handed over

    def link_made(self, link: "PeerLink") -> None:
        """Register a new TCP connection, before its handshake."""

    def link_greeted(self, link: "IncomingLink", hello: Hello) -> None:
        """Handle a HELLO by calling ``link.accept`` or ``link.refuse``, now or later."""

    def link_welcomed(self, link: "OutgoingLink", welcome: Welcome) -> None:
        """Handle a WELCOME by calling ``link.accept`` or ``link.refuse``, now or later."""

    def link_refused(self, link: "PeerLink", refusal: PeerRefusal) -> None:
        """Handle the peer's refusal of this member. The link has ended."""

    def link_open(self, link: "PeerLink") -> None:
        """Handle a successful handshake. ``link.member_id`` and ``link.incarnation`` are now known."""

    def link_measured(self, link: "PeerLink", took_s: float) -> None:
        """Record the round-trip time of a ping that was answered at ``link.last_received``."""

    def link_lost(self, link: "PeerLink", reason: str) -> None:
        """Handle the loss of a connection that the owner did not close. Called at most once."""

    def link_closed(self, link: "PeerLink") -> None:
        """Forget a closed connection, whichever side closed it. Called exactly once for each `link_made`."""


class PeerLink(asyncio.Protocol):
    """Base class of outgoing and incoming links."""

    def __init__(self, owner: LinkOwner, loop: asyncio.AbstractEventLoop, parser: FrameParser) -> None:
        self.member_id = 0
        self.incarnation = 0
        self.open = False
        self.over = False  # lost or given up; nothing is sent or delivered any more
        self.version = 0
        self.release: Release | None = None  # the peer's software release
        self.made_at = loop.time()
        self.last_received = self.made_at
        self.covered_since: float | None = None  # when its member was reported lost while this link was still open
        self.ended: asyncio.Future[None] = loop.create_future()  # completes as soon as the link has ended
        self.remote = "?"
        self.certificate: PeerCertificate | None = None  # None: without TLS
        self._owner = owner
        self._loop = loop
        self._parser = parser
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports are compatible but not a subclass
        _tune(transport.get_extra_info("socket"))
        peer = transport.get_extra_info("peername")
        self.remote = str(Address(peer[0], peer[1])) if isinstance(peer, tuple) else "?"
        secured = transport.get_extra_info("ssl_object")
        self.certificate = None if secured is None else read_certificate(secured)
        self.made_at = self.last_received = self._loop.time()
        self._owner.link_made(self)
        if self.over:  # given up while the connection was being made
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self.over:
            return
        self.last_received = self._loop.time()
        try:
            self._receive(data)
        except PlasmaError as error:  # not this protocol, or a frame whose content the receiver refused
            self.lose(str(error))

    def eof_received(self) -> bool:
        self.lose("closed by the other side")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.lose("connection closed" if exc is None else describe_tls_error(exc))
        self._owner.link_closed(self)

    def lose(self, reason: str) -> None:
        """Drop the connection and report the loss to the owner."""
        if not self.over:
            self.over = True
            self._end()
            self._owner.link_lost(self, reason)

    def give_up(self) -> None:
        """Drop the connection without reporting a loss. Queued data is discarded."""
        self.over = True
        self._end()

    def finish(self) -> None:
        """Like `give_up`, but send the queued data first. Follow it with `give_up` after a grace period."""
        self.over = True
        self._set_ended()
        if self._transport is not None:
            close_once(self._transport)

    def refuse(self, refusal: PeerRefusal) -> None:
        """Send a REFUSAL and close the connection."""
        assert self._transport is not None
        if not self.over:
            self._transport.write(encode_refusal(refusal))
            self.finish()

    def buffered_bytes(self) -> int:
        """Return the number of bytes accepted for sending that the kernel has not taken yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def _receive(self, data: bytes) -> None:
        raise NotImplementedError

    def _end(self) -> None:
        self._set_ended()
        if self._transport is not None:
            self._transport.abort()

    def _set_ended(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


class OutgoingLink(PeerLink):
    """The dialling side of a connection. ``refusal`` is set if either side refused the other."""

    def __init__(
        self,
        owner: LinkOwner,
        loop: asyncio.AbstractEventLoop,
        identity: Identity,
        receiver_id: int,
        buffer_bytes: int,
        *,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        super().__init__(owner, loop, FrameParser(DIALER_GREETING, magic=False))
        self.member_id = receiver_id
        self.refusal: PeerRefusal | None = None
        self.decided: asyncio.Future[None] = loop.create_future()  # open, refused or over
        self.rtt_s: float | None = None  # smoothed
        self.frames_sent = 0
        self.writes = 0
        self._identity = identity
        self._buffer_bytes = buffer_bytes
        self._clock_ns = clock_ns
        self._queue: list[bytes] = []
        self._queued_bytes = 0
        self._room_bytes = 0  # bytes that may be queued before the next flush

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._transport is not None and not self.over:
            self._transport.write(encode_hello(self._identity.hello_to(self.member_id)))

    def send(self, frame: bytes) -> bool:
        """Queue one DATA frame.

        Return False if the backlog has already reached the limit, whatever the frame's size.
        """
        if self.over or self._transport is None:
            return False
        queue = self._queue
        if not queue:
            self._room_bytes = self._buffer_bytes - self._transport.get_write_buffer_size()
        if self._queued_bytes >= self._room_bytes:
            return False
        if not queue:
            self._loop.call_soon(self.flush)
        size = len(frame)
        queue.append(FRAME_HEADER.pack(size, FrameType.DATA))
        queue.append(frame)
        self._queued_bytes += size
        self.frames_sent += 1
        return True

    def flush(self) -> None:
        """Pass the queued frames to the transport in one write."""
        queue = self._queue
        if not queue:
            return
        self._queue = []
        small = self._queued_bytes < _JOIN_BELOW_BYTES
        self._queued_bytes = 0
        if self.over or self._transport is None:
            return
        self.writes += 1
        if small:
            self._transport.write(b"".join(queue))
        else:
            self._transport.writelines(queue)

    def finish(self) -> None:
        self.flush()
        super().finish()

    def ping(self) -> None:
        """Send a PING, unless unsent data is waiting, whose delivery will show whether the peer is alive."""
        if self._transport is not None and not self.over and not self.buffered_bytes():
            self._transport.write(encode_stamp(FrameType.PING, self._clock_ns()))

    def _receive(self, data: bytes) -> None:
        for kind, payload in self._parser.feed(data):
            if self.over:
                return
            if kind == FrameType.PONG:
                self._pong(decode_stamp(payload))
            elif kind == FrameType.WELCOME:
                welcome = decode_welcome(payload)
                self._identity.check_welcome(welcome, self.member_id)
                self._parser.expected = NOTHING
                self._owner.link_welcomed(self, welcome)
            else:
                self.refusal = decode_refusal(payload)
                self.give_up()
                self._owner.link_refused(self, self.refusal)

    def accept(self, welcome: Welcome) -> None:
        """Accept the peer's WELCOME and open the link."""
        assert not self.over
        self._parser.expected = DIALER_OPEN
        self.incarnation = welcome.incarnation
        self.version = welcome.version
        self.release = welcome.release
        self.open = True
        self._owner.link_open(self)
        self._decide()

    def refuse(self, refusal: PeerRefusal) -> None:
        self.refusal = refusal
        super().refuse(refusal)

    def _pong(self, stamp: int) -> None:
        sample_s = (self._clock_ns() - stamp) / 1e9
        if stamp and 0 <= sample_s < 60:
            self.rtt_s = sample_s if self.rtt_s is None else self.rtt_s + (sample_s - self.rtt_s) / 8
            self._owner.link_measured(self, sample_s)

    def _set_ended(self) -> None:
        super()._set_ended()
        self._decide()

    def _decide(self) -> None:
        if not self.decided.done():
            self.decided.set_result(None)


class IncomingLink(PeerLink):
    """The listening side of a connection."""

    def __init__(self, owner: LinkOwner, loop: asyncio.AbstractEventLoop, max_data_bytes: int = MAX_DATA_BYTES) -> None:
        super().__init__(owner, loop, FrameParser(LISTENER_GREETING, magic=True))
        self.name = ""
        self.address = ""  # the peer's advertised address
        self.greeted = False  # its HELLO has arrived; admission may still be pending
        self._max_data_bytes = max_data_bytes
        self._heard = False  # data has arrived since our last response
        self._was_pinged = False  # since the last call of `send_keepalive`

    def send_keepalive(self) -> None:
        """Send an unsolicited PONG, for a sender whose pings are stuck behind a large frame."""
        if self.open and self._heard and not self._was_pinged:
            self._answer(_ALIVE)
        self._was_pinged = False

    def _receive(self, data: bytes) -> None:
        self._heard = True
        got_frames = False
        member_id = self.member_id
        deliver = self._owner.on_frame
        try:
            for kind, payload in self._parser.feed(data):
                if self.over:
                    return
                if kind == FrameType.DATA:
                    got_frames = True
                    deliver(member_id, payload)
                elif kind == FrameType.PING:
                    self._was_pinged = True
                    self._answer(encode_stamp(FrameType.PONG, decode_stamp(payload)))
                elif kind == FrameType.HELLO:
                    self._greeted(decode_hello(payload))
                    member_id = self.member_id
                else:
                    refusal = decode_refusal(payload)
                    self.lose(f"refused: {refusal.reason}")
                    self._owner.link_refused(self, refusal)
        finally:
            if got_frames:
                self._owner.on_batch_end()

    def _greeted(self, hello: Hello) -> None:
        self._parser.expected = NOTHING
        self.greeted = True
        self.member_id = hello.member_id
        self.incarnation = hello.incarnation
        self.name = hello.name
        self.address = hello.address
        self.release = hello.release
        self._owner.link_greeted(self, hello)

    def accept(self, welcome: Welcome) -> None:
        """Send ``welcome`` and open the link."""
        assert not self.over
        self._parser.expected = listener_open(self._max_data_bytes)
        self.version = welcome.version
        self.open = True
        self._answer(encode_welcome(welcome))
        self._owner.link_open(self)

    def pause(self) -> None:
        """Stop reading until `resume`. Incoming data waits in the kernel."""
        self._parser.expected = NOTHING
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume(self) -> None:
        """Resume reading after `pause`."""
        self._parser.expected = listener_open(self._max_data_bytes)
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def _answer(self, frame: bytes) -> None:
        """Send a response, unless the peer is not reading them; this bounds the backlog."""
        if self._transport is not None and not self.over and self.buffered_bytes() < _MAX_PONG_BACKLOG_BYTES:
            self._heard = False
            self._transport.write(frame)


def _tune(sock: socket.socket | None) -> None:
    """Disable Nagle's algorithm and enable linear retransmission timeouts, since heartbeats are few and urgent."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with contextlib.suppress(OSError):  # a kernel may lack it
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_THIN_LINEAR_TIMEOUTS, 1)
