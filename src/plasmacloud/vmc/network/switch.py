"""A host's virtual switch, which connects its guests' NICs to the switches of other hosts.

It applies the agent's latest `SwitchSpec`, and keeps working without an agent. Of two hosts, the one whose name sorts
first opens the tunnel. Only hosts named by the agent are accepted, so a host that has lost its lease is cut off along
with its guests.
"""

import asyncio
import functools
import ssl
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.vmc.network.control_protocol import NicLink, PeerSwitch, SwitchSpec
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
    """The virtual switch. ``files`` are the host's certificate, its key, and the cluster's CA."""

    def __init__(self, host: str, files: TlsFiles | None = None) -> None:
        self._host = host
        self._files = files
        self._segments: dict[bytes, Segment[GuestPort | Tunnel]] = {}
        self._heads: dict[bytes, bytes] = {}
        self._guests: dict[NicLink, GuestPort] = {}
        self._hosts: dict[str, PeerSwitch] = {}
        self._calls: dict[str, asyncio.Task[None]] = {}  # by host
        self._tunnels: dict[str, Tunnel] = {}  # by host
        self._wanted_by: dict[str, frozenset[bytes]] = {}  # by host: the networks that it has
        self._problems: dict[str, str] = {}  # by host, as logged last

    @property
    def connected(self) -> tuple[str, ...]:
        return tuple(sorted(self._tunnels))

    def traffic(self) -> dict[str, tuple[int, int]]:
        """Return the bytes that each guest has received and sent, by the path of its link."""
        return {link.path: (port.bytes_to_guest, port.bytes_from_guest) for link, port in self._guests.items()}

    async def listen(self, address: str, *, tls: bool = False) -> asyncio.Server:
        """Listen for tunnels on a free port. With ``tls``, other hosts need a client certificate."""
        context = None
        if tls:
            assert self._files is not None
            context = ServerTls(self._files, protocols=_ALPN, require_client=True).context
        return await asyncio.get_running_loop().create_server(self.tunnel, address, 0, ssl=context)

    def tunnel(self, called: str = "") -> Tunnel:
        """Create the protocol for a new connection. ``called`` is the remote host if the connection is outgoing."""
        return Tunnel(self, self._greeting(), called)

    def _greeting(self) -> Greeting:
        return Greeting(self._host, tuple(sorted(network.decode() for network in self._segments)))

    def apply(self, spec: SwitchSpec) -> None:
        """Apply a configuration: update the guest ports, and open or close tunnels."""
        self._connect_guests(frozenset(spec.guests))
        for link, port in self._guests.items():
            port.limit(spec.limits_mbit.get(link.path, 0))
        self._hosts = {host: switch for host, switch in spec.hosts.items() if host != self._host}
        for host, tunnel in tuple(self._tunnels.items()):
            if host not in self._hosts:
                tunnel.close("the remote host is no longer alive")
        for host in tuple(self._calls):
            if host not in self._hosts:
                self._calls.pop(host).cancel()
        for host in self._hosts:
            if host > self._host and host not in self._calls:
                self._calls[host] = asyncio.get_running_loop().create_task(self._call(host))

    def _connect_guests(self, wanted: frozenset[NicLink]) -> None:
        before = set(self._segments)
        for link in self._guests.keys() - wanted:
            port, network = self._guests.pop(link), link.network.encode()
            port.close()
            self._segments[network].remove(port)
        for link in wanted - self._guests.keys():
            network = link.network.encode()
            port = self._guests[link] = GuestPort(
                link.path, functools.partial(self._pass, network), gateway=link.gateway, address=link.address
            )
            self._segments.setdefault(network, Segment()).ports.add(port)
        here = {link.network.encode() for link in wanted}
        self._segments = {network: segment for network, segment in self._segments.items() if network in here}
        self._heads = {network: head(network) for network in here}
        if here != before:
            for tunnel in self._tunnels.values():
                tunnel.greet(self._greeting())
                self._join(tunnel)

    def _join(self, tunnel: Tunnel) -> None:
        """Make the tunnel a port of exactly those networks that both hosts have."""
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
        """Maintain a tunnel to the host until cancelled."""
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
                    self._tell(host, str(error) or "the host does not answer")
            await asyncio.sleep(_CALL_AGAIN_S)

    def _as_client(self) -> ssl.SSLContext:
        """Return a client context from the current certificate files. Raises `ConfigError`."""
        if self._files is None:
            raise ConfigError("the remote host requires TLS, but this host has no certificate")
        return ClientTls(self._files, protocols=_ALPN, check_server_name=False).context

    def _tell(self, host: str, problem: str) -> None:
        """Log a tunnel error, unless it repeats the host's previous one."""
        if self._problems.get(host) != problem:
            self._problems[host] = problem
            log.warning("cannot open a tunnel to another host", to=host, problem=problem)

    def greeted(self, tunnel: Tunnel, greeting: Greeting) -> None:
        """Handle a greeting: verify the remote host, and record which networks it has."""
        host = greeting.host
        if host not in self._hosts or host != tunnel.host or tunnel.called not in ("", host):
            tunnel.close(f"unexpected tunnel from host {host!r}")
            return
        before = self._tunnels.get(host)
        if before is not tunnel:
            self._tunnels[host] = tunnel
            if before is not None:
                before.close("replaced by a newer tunnel")
            self._problems.pop(host, None)
            log.info("tunnel established", to=host, encrypted=tunnel.encrypted)
        self._wanted_by[host] = frozenset(network.encode() for network in greeting.networks)
        self._join(tunnel)

    def arrived(self, network: bytes, frame: bytes, tunnel: Tunnel) -> None:
        """Forward a frame from another host, unless its network is no longer present here."""
        if network in self._segments and self._tunnels.get(tunnel.host) is tunnel:
            self._pass(network, frame, tunnel)

    def lost(self, tunnel: Tunnel, problem: str) -> None:
        """Remove a closed tunnel and the addresses learned on it."""
        for segment in self._segments.values():
            segment.remove(tunnel)
        if self._tunnels.get(tunnel.host) is tunnel:
            del self._tunnels[tunnel.host]
            log.info("tunnel closed", to=tunnel.host, problem=problem)
        elif tunnel.called or not tunnel.host:
            self._tell(tunnel.called or "unknown", problem)

    async def forget(self) -> None:
        """Clear the MAC address tables periodically until cancelled."""
        while True:
            await asyncio.sleep(FORGET_EVERY_S)
            for segment in self._segments.values():
                segment.forget()
