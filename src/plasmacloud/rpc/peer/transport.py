"""The transport between cluster members: frames over TCP, with immediate detection of lost members.

Each member dials every other member and sends on that connection; it receives on the connections that others dialled. A
process that dies closes its sockets, so a closed connection is the earliest sign of a dead member. `on_lost` reports it
in the same loop iteration, once per loss, whichever direction broke first.

Connection failures are retried within milliseconds, so that members rejoin quickly. Refusals (wrong cluster,
incompatible protocol, removed member) need an operator, so they are retried slowly and logged once.

`plasmacloud.rpc.peer.admission` validates connections in both directions before any frame passes.
"""

import asyncio
import contextlib
import random
import secrets
import time
from collections.abc import Callable

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, ServerTls
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.rpc.peer.admission import PeerAdmission, PeerValidator
from plasmacloud.rpc.peer.frames import PeerProtocolError
from plasmacloud.rpc.peer.link import IncomingLink, OutgoingLink, PeerLink
from plasmacloud.rpc.peer.listener import Listener, describe, listen, listen_refused
from plasmacloud.rpc.peer.log_filter import DuplicateMemberDetector, OncePerReason
from plasmacloud.rpc.peer.options import PeerOptions, PeerState
from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.peer.wire import FINAL, PROTOCOL_VERSION, Hello, Identity, PeerRefusal, Welcome
from plasmacloud.rpc.tls_dial import connect, secure

__all__ = ["PeerOptions", "PeerState", "PeerTransport"]

_CLOSE_GRACE_S = 0.5
_STEADY_S = 1.0  # a connection that lasts this long resets the retry delay

log = get_logger("peer")


class _Peer:
    """A member we dial."""

    def __init__(self, member_id: int, host: str, port: int) -> None:
        self.member_id = member_id
        self.host = host
        self.port = port
        self.link: OutgoingLink | None = None  # set only while open
        self.dialling: OutgoingLink | None = None  # open or still connecting
        self.task: asyncio.Task[None] | None = None
        self.last_error: str | None = None
        self.wake = asyncio.Event()

    @property
    def address(self) -> str:
        return str(Address(self.host, self.port))


class PeerTransport:
    """Sends and receives frames between members. It belongs to one event loop, on which all callbacks run.

    - ``on_frame(member, frame)`` delivers a frame. If it raises `PlasmaError`, that connection is closed.
    - ``on_batch_end()`` follows the last frame of one read.
    - ``on_connected(member)``: `send` to that member now works.
    - ``on_lost(member)``: a connection in either direction was closed, reset, silent for ``dead_after_s``, or replaced
      by a newer process. Earlier frames may not have arrived. The loss of the second direction is not reported again.
    - ``on_stranger(member, address)``: an admitted member that is not a configured peer advertises this unverified
      ``host:port``. The ``address`` argument of the constructor is what this member advertises.
    - ``on_refused(member, refusal)``: that member refused *this* one with one of the `FINAL` codes.
    - ``on_round_trip(member, received_at, took_s)``, an attribute: a ping was answered at that loop time.

    ``judge`` validates the other side of every connection; see `admission.PeerValidator`. No frame passes until every
    peer set before `start` has given its verdict or is unreachable, or ``settle_s`` has passed. ``store_id`` and
    ``incarnation`` default to random values, for tests. ``rng`` adds jitter to reconnects. ``clock_ns`` timestamps
    pings, because a loop's clock may have only millisecond resolution. ``server_tls`` must request client certificates,
    because peers are identified by certificate (`certificate`), not by address.
    """

    def __init__(
        self,
        *,
        cluster_id: int,
        member_id: int,
        on_frame: Callable[[int, bytes], None],
        on_batch_end: Callable[[], None],
        on_lost: Callable[[int], None],
        on_connected: Callable[[int], None],
        version: int = PROTOCOL_VERSION,
        version_min: int = PROTOCOL_VERSION,
        name: str = "",
        store_id: int | None = None,
        incarnation: int | None = None,
        earlier: tuple[int, ...] = (),
        address: str = "",
        release: Release | None = None,
        judge: PeerValidator | None = None,
        on_refused: Callable[[int, PeerRefusal], None] | None = None,
        on_stranger: Callable[[int, str], None] | None = None,
        options: PeerOptions | None = None,
        rng: random.Random | None = None,
        clock_ns: Callable[[], int] = time.monotonic_ns,
        server_tls: ServerTls | None = None,
        client_tls: ClientTls | None = None,
    ) -> None:
        assert member_id > 0
        assert 0 < version_min <= version
        self._identity = Identity(
            cluster_id=cluster_id,
            member_id=member_id,
            incarnation=secrets.randbits(64) if incarnation is None else incarnation,
            version_min=version_min,
            version_max=version,
            name=name,
            store_id=secrets.randbits(64) if store_id is None else store_id,
            earlier=earlier,
            address=address,
            release=release,
        )
        self.options = options or PeerOptions()
        self.on_frame = on_frame
        self.on_batch_end = on_batch_end
        self._on_lost = on_lost
        self._on_connected = on_connected
        self._on_refused = on_refused
        self._on_stranger = on_stranger
        self.on_round_trip: Callable[[int, float, float], None] | None = None
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._peers: dict[int, _Peer] = {}
        self._incoming: dict[int, IncomingLink] = {}
        self._links: dict[PeerLink, None] = {}  # every connection that exists, oldest first
        self._logged = OncePerReason()
        self._admission = PeerAdmission(self._identity, judge, self._logged, self._opened)
        self._takeovers = DuplicateMemberDetector()
        self._random = rng or random.Random()
        self._clock_ns = clock_ns
        self._loop: asyncio.AbstractEventLoop | None = None
        self._server: Listener | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self._settler: asyncio.TimerHandle | None = None
        self._ticked_at = 0.0
        self._dials: dict[asyncio.Task[None], None] = {}  # oldest first
        self._all_closed: asyncio.Event | None = None

    @property
    def keepalive_s(self) -> float:
        """The interval between keepalive pings to each member, in seconds."""
        return self.options.keepalive_s

    # Lifecycle

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and dial the known peers. Return the bound address; port 0 picks a free port.

        Raises `ConfigError` if the address cannot be used.
        """
        assert self._loop is None, "a transport can be started only once"
        loop = asyncio.get_running_loop()
        try:
            self._server, address = await listen(
                lambda: IncomingLink(self, loop, self.options.max_frame_bytes),
                host,
                port,
                tls=self._server_tls,
                options=self.options,
                on_refused=self._note_stranger,
            )
        except OSError as error:
            raise listen_refused(host, port, error) from error
        self._loop = loop
        self._ticked_at = loop.time()
        self._ticker = loop.call_later(self.options.keepalive_s, self._tick)
        self._admission.wait_for(self._peers)
        self._settler = loop.call_later(self.options.settle_s, self._admission.settle)
        for peer in self._peers.values():
            self._start_dialling(peer)
        return address

    async def close(self) -> None:
        """Stop listening and dialling, and close all connections after a short grace period. No callbacks run."""
        if self._server is None:
            return
        server, self._server = self._server, None
        server.close()
        for timer in (self._ticker, self._settler):
            if timer is not None:
                timer.cancel()
        dials = list(self._dials)
        for task in dials:
            task.cancel()
        self._all_closed = asyncio.Event()
        for link in list(self._links):
            link.finish()
        await asyncio.gather(*dials, return_exceptions=True)
        await self._wait_all_closed(_CLOSE_GRACE_S)
        for link in list(self._links):
            link.give_up()
        await self._wait_all_closed(_CLOSE_GRACE_S)
        await server.wait_closed()

    async def _wait_all_closed(self, timeout_s: float) -> None:
        assert self._all_closed is not None
        if self._links:
            self._all_closed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._all_closed.wait()

    @property
    def _running(self) -> bool:
        return self._server is not None

    # Peers

    def set_peer(self, member_id: int, host: str, port: int) -> None:
        """Add a peer or change its address. A change closes the current connection without calling ``on_lost``."""
        assert member_id not in (0, self._identity.member_id), "a member does not dial itself"
        assert 0 < port < 65536
        self._admission.removed.discard(member_id)
        old = self._peers.get(member_id)
        if old is not None and (old.host, old.port) == (host, port):
            return
        if old is not None:
            self._stop_dialling(old)
        peer = self._peers[member_id] = _Peer(member_id, host, port)
        if self._running:
            self._start_dialling(peer)
            self._admission.heard_from(member_id)

    def remove_peer(self, member_id: int) -> None:
        """Close a member's connections without calling ``on_lost``, and refuse it until `set_peer` adds it again."""
        self._admission.removed.add(member_id)
        peer = self._peers.pop(member_id, None)
        if peer is not None:
            self._stop_dialling(peer)
        incoming = self._incoming.pop(member_id, None)
        if incoming is not None:
            incoming.give_up()
        self._admission.drop(member_id)
        self._admission.heard_from(member_id)

    def require_version(self, version_min: int) -> None:
        """Raise the minimum protocol version. Connections with an older one are closed and reported as lost."""
        self._identity = msgspec.structs.replace(self._identity, version_min=version_min)
        self._admission.set_identity(self._identity)
        for link in list(self._links):
            if link.open and link.version < version_min:
                link.lose("the peer's plasmacloud is too old for the new cluster version")

    def is_connected(self, member_id: int) -> bool:
        """Return whether the outgoing connection to the member is open, so that `send` works."""
        peer = self._peers.get(member_id)
        return peer is not None and peer.link is not None

    def peers(self) -> list[PeerState]:
        """Return the state of each configured peer, sorted by member ID."""
        return [self._state(self._peers[member_id]) for member_id in sorted(self._peers)]

    def _state(self, peer: _Peer) -> PeerState:
        link = peer.link
        return PeerState(
            member_id=peer.member_id,
            address=peer.address,
            connected=link is not None,
            incoming=peer.member_id in self._incoming,
            version=link.version if link else None,
            release=link.release if link else None,
            last_error=peer.last_error,
            rtt_s=link.rtt_s if link else None,
            buffered_bytes=link.buffered_bytes() if link else 0,
            frames_sent=link.frames_sent if link else 0,
            writes=link.writes if link else 0,
        )

    # Sending

    def send(self, member_id: int, frame: bytes) -> bool:
        """Queue a frame. The frames of one loop iteration are sent in one write.

        Drop the frame and return False if there is no connection or its buffer is full. Raises `PeerProtocolError` for
        a frame larger than ``max_frame_bytes``, which no receiver would accept.
        """
        peer = self._peers.get(member_id)
        if peer is None or peer.link is None:
            return False
        if len(frame) > self.options.max_frame_bytes:
            raise PeerProtocolError(f"frame of {len(frame)} bytes exceeds the limit of {self.options.max_frame_bytes}")
        return peer.link.send(frame)

    def flush(self) -> None:
        """Write the queued frames now instead of in the next loop iteration."""
        for peer in self._peers.values():
            if peer.link is not None:
                peer.link.flush()

    # Dialling

    def _start_dialling(self, peer: _Peer) -> None:
        assert self._loop is not None
        peer.task = self._loop.create_task(self._dial_forever(peer), name=f"dial-{peer.member_id:x}")
        self._dials[peer.task] = None
        peer.task.add_done_callback(self._dial_ended)

    def _dial_ended(self, task: asyncio.Task[None]) -> None:
        self._dials.pop(task, None)
        if not task.cancelled():
            task.result()  # the task never returns: pass its unexpected error to the loop's exception handler

    def _stop_dialling(self, peer: _Peer) -> None:
        peer.link = None
        if peer.dialling is not None:
            peer.dialling.give_up()
        if peer.task is not None:
            peer.task.cancel()

    async def _dial_forever(self, peer: _Peer) -> None:
        options = self.options
        delay_s = 0.0
        refused_before = False
        while True:
            link = await self._dial(peer)
            refused = link.refusal is not None
            steady = link.open and link.last_received - link.made_at >= _STEADY_S
            low, high = (
                (options.refused_retry_min_s, options.refused_retry_max_s)
                if refused
                else (options.retry_min_s, options.retry_max_s)
            )
            delay_s = low if steady or refused != refused_before else min(high, max(low, delay_s * 1.6))
            refused_before = refused
            with contextlib.suppress(TimeoutError):  # not wait_for: before Python 3.12 it can swallow a cancellation
                async with asyncio.timeout(delay_s * self._random.uniform(0.75, 1.0)):
                    await peer.wake.wait()
            peer.wake.clear()

    async def _dial(self, peer: _Peer) -> OutgoingLink:
        """Dial a peer, and return the link once it has ended."""
        assert self._loop is not None
        link = OutgoingLink(
            self,
            self._loop,
            self._identity,
            peer.member_id,
            self.options.send_buffer_bytes,
            clock_ns=self._clock_ns,
        )
        peer.dialling = link
        try:
            if self._client_tls is None:
                async with asyncio.timeout(self.options.connect_timeout_s):
                    await self._loop.create_connection(lambda: link, peer.host, peer.port)
            else:
                async with asyncio.timeout(self.options.connect_timeout_s):
                    connection = await connect(peer.host, peer.port)
                async with asyncio.timeout(self.options.handshake_timeout_s):
                    await secure(connection, link, self._client_tls)
            async with asyncio.timeout(self.options.handshake_timeout_s):
                await link.decided
            self._admission.heard_from(peer.member_id)
            if link.open:
                await link.ended
            elif link.refusal is not None:
                self._note_error(peer, f"refused: {link.refusal.reason}", refusal=True)
        except TimeoutError:
            self._note_error(peer, "handshake timed out" if link.remote != "?" else "connection timed out")
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
            self._note_error(peer, describe(error))
        except Exception as error:  # An escaping error would end the dial task permanently.
            peer.last_error = f"internal error: {error}"
            if self._logged.is_new(peer.member_id, "dial", peer.last_error):
                member = f"{peer.member_id:016x}"
                log.error("dialling a peer failed with an internal error; retrying", member=member, exc_info=True)
        finally:
            if not link.over:
                link.give_up()
            self._admission.heard_from(peer.member_id)
        return link

    def _note_error(self, peer: _Peer, text: str, *, refusal: bool = False) -> None:
        peer.last_error = text
        if self._logged.is_new(peer.member_id, "dial", text):
            write = log.warning if refusal else log.info
            write("cannot connect to peer", member=f"{peer.member_id:016x}", address=peer.address, reason=text)

    # Link callbacks

    def link_made(self, link: PeerLink) -> None:
        if not self._running:
            link.give_up()
        self._links[link] = None
        waiting = [x for x in self._links if isinstance(x, IncomingLink) and not x.open and not x.over]
        if len(waiting) > self.options.max_unauthenticated:
            waiting[0].give_up()

    def link_greeted(self, link: IncomingLink, hello: Hello) -> None:
        self._admission.greeted(link, hello)

    def link_welcomed(self, link: OutgoingLink, welcome: Welcome) -> None:
        self._admission.welcomed(link, welcome)

    def link_refused(self, link: PeerLink, refusal: PeerRefusal) -> None:
        if refusal.code in FINAL and self._running and self._on_refused is not None:
            self._on_refused(link.member_id, refusal)

    def link_open(self, link: PeerLink) -> None:
        self._admission.let_in(link)

    def _opened(self, link: PeerLink) -> None:
        if not self._running:
            return
        if link.version < self._identity.version_min:  # the minimum was raised during the handshake
            link.give_up()
            return
        member_id = link.member_id
        self._logged.forget_member(member_id)
        peer = self._peers.get(member_id)
        self._end_older_links(link, peer)
        if (
            self._peers.get(member_id) is not peer or member_id in self._admission.removed
        ):  # changed by a callback from _end_older_links
            link.give_up()
            return
        log.info(
            "peer connected",
            member=f"{member_id:016x}",
            address=link.remote,
            direction="out" if isinstance(link, OutgoingLink) else "in",
        )
        if isinstance(link, OutgoingLink):
            assert peer is not None, "a removed peer is not dialled"
            peer.link = link
            peer.last_error = None
            self._on_connected(member_id)
        elif isinstance(link, IncomingLink):
            self._incoming[member_id] = link
            if peer is not None and peer.link is None:
                peer.wake.set()  # the peer is alive: dial it without waiting
            elif peer is None and link.address and self._on_stranger is not None:
                self._on_stranger(member_id, link.address)

    def _end_older_links(self, link: PeerLink, peer: _Peer | None) -> None:
        """Close superseded links: an older incoming connection, and any link to the member's previous incarnation."""
        old_in = self._incoming.get(link.member_id)
        old_out = peer.link if peer is not None else None
        for old in (old_in, old_out):
            if old is None:
                continue
            if old.incarnation != link.incarnation:
                if self._takeovers.replaced(link.member_id, old.incarnation, link.incarnation):
                    self._warn_duplicate_member(link, old)
                old.lose("the member was restarted")
            elif isinstance(link, IncomingLink) and old is old_in:
                old.give_up()

    def _warn_duplicate_member(self, link: PeerLink, old: PeerLink) -> None:
        log.warning(
            "two running processes claim the same member ID; stop one of them",
            member=f"{link.member_id:016x}",
            one=link.remote,
            other=old.remote,
        )

    def link_lost(self, link: PeerLink, reason: str) -> None:
        if self._admission.holds(link):
            return
        if not link.open:
            self._note_failed_greeting(link, reason)
            return
        member_id = link.member_id
        peer = self._peers.get(member_id)
        if peer is not None and peer.link is link:
            peer.link = None
            peer.last_error = reason
        if self._incoming.get(member_id) is link:
            del self._incoming[member_id]
        log.info(
            "peer connection lost",
            member=f"{member_id:016x}",
            direction="out" if isinstance(link, OutgoingLink) else "in",
            reason=reason,
        )
        if link.covered_since is not None:
            return
        assert self._loop is not None
        for other in (self._incoming.get(member_id), peer.link if peer is not None else None):
            if other is not None:
                other.covered_since = self._loop.time()
        self._on_lost(member_id)

    def _note_failed_greeting(self, link: PeerLink, reason: str) -> None:
        if not isinstance(link, IncomingLink):
            peer = self._peers.get(link.member_id)
            if peer is not None:
                self._note_error(peer, reason)
        elif link.greeted:
            log.info(
                "peer closed the connection before it was admitted", member=f"{link.member_id:016x}", reason=reason
            )
        else:
            self._note_stranger(link.remote, reason)

    def _note_stranger(self, address: str, reason: str) -> None:
        if self._logged.is_new("stranger", address.rpartition(":")[0], reason):
            log.warning("closed a connection that does not speak the peer protocol", address=address, reason=reason)

    def link_measured(self, link: PeerLink, took_s: float) -> None:
        if self.on_round_trip is not None and link.open:
            self.on_round_trip(link.member_id, link.last_received, took_s)

    def link_closed(self, link: PeerLink) -> None:
        self._links.pop(link, None)
        self._admission.forget(link)
        if not self._links and self._all_closed is not None:
            self._all_closed.set()

    # Keepalive

    def _tick(self) -> None:
        assert self._loop is not None
        now = self._loop.time()
        interval_s = self.options.keepalive_s
        self._ticker = self._loop.call_later(until_tick_s(interval_s), self._tick)
        # After this process was paused, every peer looks silent although its data is waiting to be read.
        we_were_stopped = now - self._ticked_at > 2 * interval_s + 0.1
        self._ticked_at = now
        for link in list(self._links):
            if link.over:
                continue
            if we_were_stopped or self._admission.holds(link):
                link.last_received = now
            if not link.open:
                late = now - link.made_at > self.options.handshake_timeout_s
                if isinstance(link, IncomingLink) and late and not link.greeted:
                    link.lose("handshake timed out")
                continue
            if now - link.last_received > self.options.dead_after_s:
                link.lose(f"silent for {now - link.last_received:.1f} s")
                continue
            if link.covered_since is not None and link.last_received > link.covered_since + interval_s:
                link.covered_since = None  # it outlived the other direction, so report its loss separately
            if isinstance(link, OutgoingLink):
                link.ping()
            elif isinstance(link, IncomingLink):
                link.send_keepalive()
