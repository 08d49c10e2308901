"""The thread that sends and answers probes and applies the verdicts. It needs neither the store nor the event loop."""

import contextlib
import secrets
import select
import threading
import time
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.cluster.links.detours import Detours
from plasmacloud.cluster.links.model import PROBE_PORT, Addresses, LinkReport, Network
from plasmacloud.cluster.links.peer import Peer
from plasmacloud.cluster.links.probe_socket import ANSWER, INVALID_CERTIFICATE, LARGE, URGENT, Packet, ProbeSocket
from plasmacloud.cluster.links.schedule import Probe, Schedule

_RETRY_S: Final = 5.0
_CHECK_HOST_S: Final = 1.0
_MAX_BACKLOG: Final = 1000
"""The most packets that are read from each socket once a tick is due."""

log = get_logger("links")


class Prober:
    """Probes the ``peers``, which another thread may replace at any time, and keeps its findings in ``report``."""

    def __init__(self, own: Addresses, peers: Mapping[str, Addresses], port: int = PROBE_PORT) -> None:
        self.peers = peers
        self.report = LinkReport()
        self.working: tuple[str, ...] = ()
        """The own addresses at which some peer answers."""
        self.invalid_certificate = False
        self._own, self._port = own, port
        self._followed: Mapping[str, Addresses] = {}
        self._senders: dict[tuple[Network, str], Peer] = {}
        self._sockets: dict[Network, ProbeSocket] = {}
        self._schedule = Schedule()
        self._detours = Detours(own)
        self._check_host_s = 0.0
        self._token = secrets.token_bytes(8)
        self._stopping = threading.Event()
        self._follow(peers)

    def start(self) -> None:
        threading.Thread(target=self._run, name="link-prober", daemon=True).start()

    def stop(self) -> None:
        """End the thread at its next tick. Detours stay, because the other roles may still need them."""
        self._stopping.set()

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._probe_until_stopped()
            except Exception as error:  # Without this thread, the machine would lose its redundancy unnoticed.
                report = LinkReport(problem=f"cannot probe its links on UDP port {self._port}: {error}")
                if report != self.report:
                    log.error("cannot probe the links; retrying", exc_info=True)
                self.report, self.working = report, ()
                self._stopping.wait(_RETRY_S)

    def _probe_until_stopped(self) -> None:
        with contextlib.ExitStack() as stack:
            poll, networks = select.poll(), {}
            for network, address in self._own.items():
                # A detour cannot cross a router, so a second link that is routed must not look healthy.
                self._sockets[network] = each = ProbeSocket(address, self._port, on_link=network is Network.SECOND)
                stack.callback(each.close)
                poll.register(each, select.POLLIN)
                networks[each.fileno()] = network
            while not self._stopping.is_set():
                self._tick()
                due_s, backlog = time.monotonic() + self._schedule.tick_s, 0
                while backlog < _MAX_BACKLOG and (ready := poll.poll(max(0.0, due_s - time.monotonic()) * 1000)):
                    # One packet from each socket in turn, so that no network falls behind if this thread is starved.
                    for descriptor, _ in ready:
                        self._receive(networks[descriptor])
                    backlog += time.monotonic() > due_s

    def _tick(self) -> None:
        if (peers := self.peers) is not self._followed:
            self._follow(peers)
        probes = self._schedule.tick()
        if len(self._own) > 1:
            if time.monotonic() >= self._check_host_s:
                self._check_host_s = time.monotonic() + _CHECK_HOST_S
                self._detours.check_host()
            for peer in self._schedule.judged:
                self._detours.apply(peer, peers[peer.name])
        for probe in probes:
            self._send(probe)
        faults = tuple(
            replace(fault, detour=self._detours.in_use(fault.peer, fault.network))
            for peer in self._schedule.peers.values()
            for fault in peer.faults
        )
        working = {network for peer in self._schedule.peers.values() for network in peer.working}
        self.working = tuple(address for network, address in self._own.items() if network in working)
        problem = self._detours.problem
        locked_out = tuple(peer.name for peer in self._schedule.peers.values() if peer.invalid_certificate)
        self.report = LinkReport(faults, problem and f"cannot switch links: {problem}", locked_out)

    def _follow(self, peers: Mapping[str, Addresses]) -> None:
        kept = {}
        for name, addresses in self._followed.items():
            if peers.get(name) == addresses:
                kept[name] = self._schedule.peers[name]
            elif len(self._own) > 1:
                self._detours.forget(name, addresses)
        current = {name: kept.get(name) or Peer(name, peers[name].keys() & self._own.keys()) for name in peers}
        self._schedule.follow(current)
        self._senders = {(each, peers[name][each]): peer for name, peer in current.items() for each in peer.networks}
        self._followed = peers

    def _send(self, probe: Probe) -> None:
        large = Packet(LARGE, self._token, probe.round.number)
        small = Packet(URGENT if probe.urgent else 0, self._token, probe.round.number)
        for network in probe.peer.networks:
            address = self._followed[probe.peer.name][network]
            if probe.round.wants_large and (size := self._sockets[network].send_large(large, address)):
                probe.round.sizes[network] = size
            self._sockets[network].send(small, address)

    def _receive(self, network: Network) -> None:
        received = self._sockets[network].receive()
        if received is None or (peer := self._senders.get((network, received[1]))) is None:
            return
        packet, address = received
        if not packet.flags & ANSWER:
            flags = ANSWER | (packet.flags & LARGE) | (INVALID_CERTIFICATE if self.invalid_certificate else 0)
            self._sockets[network].send(Packet(flags, packet.token, packet.round), address)
            if packet.flags & URGENT:
                self._schedule.request(peer.name)
        elif packet.token == self._token:
            peer.record_answer(packet.round, network, large=bool(packet.flags & LARGE))
            peer.invalid_certificate = bool(packet.flags & INVALID_CERTIFICATE)
