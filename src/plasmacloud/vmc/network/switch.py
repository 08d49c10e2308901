"""The switch of a host: between the cards of its guests, and the switches of other hosts.

It does what the agent's last `Cabling` says, also while there is no agent. Of two hosts the one whose name comes first
calls the other. A switch believes only hosts that its agent has named: one that has lost its lease is cut off, with all
that its guests may still send.
"""

import asyncio
import functools
import ssl
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.vmc.network.control_protocol import Cable, Cabling, OtherSwitch
from plasmacloud.vmc.network.forwarding import Segment
from plasmacloud.vmc.network.guest_port import GuestPort
from plasmacloud.vmc.network.tunnel import Tunnel
from plasmacloud.vmc.network.wire import Greeting, head

FORGET_EVERY_S: Final = 300.0
_ALPN: Final = ("plasma-switch",)
_CALL_AGAIN_S: Final = 0.3
_CALL_WITHIN_S: Final = 3.0

log = get_logger("switch")


class Switch:
    """``files``: the host's certificate, its key, and the authority that signs those of all hosts."""

    def __init__(self, host: str, files: TlsFiles | None = None) -> None:
        self._host = host
        self._files = files
        self._segments: dict[bytes, Segment[GuestPort | Tunnel]] = {}
        self._heads: dict[bytes, bytes] = {}
        self._guests: dict[Cable, GuestPort] = {}
        self._hosts: dict[str, OtherSwitch] = {}
        self._calls: dict[str, asyncio.Task[None]] = {}  # by host
        self._tunnels: dict[str, Tunnel] = {}  # by host
        self._wanted_by: dict[str, frozenset[bytes]] = {}  # by host: the networks that it has
        self._problems: dict[str, str] = {}  # by host, as logged last

    @property
    def connected(self) -> tuple[str, ...]:
        """The hosts to which there is a tunnel."""
        return tuple(sorted(self._tunnels))

    async def listen(self, address: str, *, tls: bool = False) -> asyncio.Server:
        """For tunnels of other hosts, at any free port. ``tls``: they need certificates."""
        context = None
        if tls:
            assert self._files is not None
            context = ServerTls(self._files, protocols=_ALPN, require_client=True).context
        return await asyncio.get_running_loop().create_server(self.tunnel, address, 0, ssl=context)

    def tunnel(self, called: str = "") -> Tunnel:
        """For a new connection. ``called``: the host that this one has called."""
        return Tunnel(self, self._greeting(), called)

    def _greeting(self) -> Greeting:
        return Greeting(self._host, tuple(sorted(network.decode() for network in self._segments)))

    def obey(self, cabling: Cabling) -> None:
        """Make it so."""
        self._connect_guests(frozenset(cabling.guests))
        self._hosts = {host: switch for host, switch in cabling.hosts.items() if host != self._host}
        for host, tunnel in tuple(self._tunnels.items()):
            if host not in self._hosts:
                tunnel.close("its host is not alive any more")
        for host in tuple(self._calls):
            if host not in self._hosts:
                self._calls.pop(host).cancel()
        for host in self._hosts:
            if host > self._host and host not in self._calls:
                self._calls[host] = asyncio.get_running_loop().create_task(self._call(host))

    def _connect_guests(self, wanted: frozenset[Cable]) -> None:
        before = set(self._segments)
        for cable in self._guests.keys() - wanted:
            port, network = self._guests.pop(cable), cable.network.encode()
            port.close()
            self._segments[network].remove(port)
        for cable in wanted - self._guests.keys():
            network = cable.network.encode()
            port = self._guests[cable] = GuestPort(
                cable.path, functools.partial(self._pass, network), gateway=cable.gateway, address=cable.address
            )
            self._segments.setdefault(network, Segment()).ports.add(port)
        here = {cable.network.encode() for cable in wanted}
        self._segments = {network: segment for network, segment in self._segments.items() if network in here}
        self._heads = {network: head(network) for network in here}
        if here != before:
            for tunnel in self._tunnels.values():
                tunnel.greet(self._greeting())
                self._join(tunnel)

    def _join(self, tunnel: Tunnel) -> None:
        """Each network that both have leads to the other host."""
        there = self._wanted_by.get(tunnel.host, frozenset())
        for network, segment in self._segments.items():
            if network in there:
                segment.ports.add(tunnel)
            else:
                segment.remove(tunnel)

    def _pass(self, network: bytes, frame: bytes, source: GuestPort | Tunnel) -> None:
        for port in self._segments[network].route(frame, source):
            port.send(self._heads[network], frame, source)

    # Other hosts

    async def _call(self, host: str) -> None:
        """Keep a tunnel to it, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            if host not in self._tunnels:
                there = self._hosts[host]
                try:
                    async with asyncio.timeout(_CALL_WITHIN_S):
                        await loop.create_connection(
                            functools.partial(self.tunnel, host),
                            *parse_address(there.address),
                            ssl=self._as_client() if there.tls else None,
                        )
                except (OSError, ConfigError) as error:  # TimeoutError and ssl.SSLError are OSErrors
                    self._tell(host, str(error) or "it does not answer")
            await asyncio.sleep(_CALL_AGAIN_S)

    def _as_client(self) -> ssl.SSLContext:
        """From the files as they are now. Raises `ConfigError`."""
        if self._files is None:
            raise ConfigError("it speaks TLS only, and this host has no certificate")
        return ClientTls(self._files, protocols=_ALPN, check_server_name=False).context

    def _tell(self, host: str, problem: str) -> None:
        """Once for each problem, not at every try."""
        if self._problems.get(host) != problem:
            self._problems[host] = problem
            log.warning("no tunnel to another host", to=host, problem=problem)

    def greeted(self, tunnel: Tunnel, greeting: Greeting) -> None:
        """It says who it is, and what it wants."""
        host = greeting.host
        if host not in self._hosts or host != tunnel.host or tunnel.called not in ("", host):
            tunnel.close(f"{host!r} is not to be connected with this host")
            return
        before = self._tunnels.get(host)
        if before is not tunnel:
            self._tunnels[host] = tunnel
            if before is not None:
                before.close("there is a newer one")
            self._problems.pop(host, None)
            log.info("tunnel", to=host, encrypted=tunnel.encrypted)
        self._wanted_by[host] = frozenset(network.encode() for network in greeting.networks)
        self._join(tunnel)

    def arrived(self, network: bytes, frame: bytes, tunnel: Tunnel) -> None:
        """A frame from another host; of a network that nobody here has any more, perhaps."""
        if network in self._segments and self._tunnels.get(tunnel.host) is tunnel:
            self._pass(network, frame, tunnel)

    def lost(self, tunnel: Tunnel, problem: str) -> None:
        """What was behind it may be anywhere."""
        for segment in self._segments.values():
            segment.remove(tunnel)
        if self._tunnels.get(tunnel.host) is tunnel:
            del self._tunnels[tunnel.host]
            log.info("a tunnel has ended", to=tunnel.host, problem=problem)
        elif tunnel.called or not tunnel.host:
            self._tell(tunnel.called or "unknown", problem)

    async def forget(self) -> None:
        """Until cancelled: learn addresses anew from time to time."""
        while True:
            await asyncio.sleep(FORGET_EVERY_S)
            for segment in self._segments.values():
                segment.forget()
