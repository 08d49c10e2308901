"""The network interface for scenarios: hosts, links between them, cuts, and counters that prove a cut took effect.

A link is directed. Cutting both links between two hosts is a symmetric partition, and cutting one is a one-way
partition. The lab itself is outside the network: it reaches every service through a loopback port that no cut affects,
like an operator at the console of an isolated machine.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from plasmacloud.sandbox.network.impairment import Carried, Impairment

LOOPBACK = "127.0.0.1"


class DirectedLink(msgspec.Struct, frozen=True, order=True):
    """A directed link from one host to another."""

    src: str
    dst: str

    def __str__(self) -> str:
        return f"{self.src} -> {self.dst}"


def both(one: str, other: str) -> tuple[DirectedLink, DirectedLink]:
    """Return the links in both directions between two hosts."""
    return DirectedLink(one, other), DirectedLink(other, one)


def isolate(host: str, others: Iterable[str]) -> tuple[DirectedLink, ...]:
    """Return the links in both directions between one host and all others."""
    return tuple(way for other in others if other != host for way in both(host, other))


class Stopped(msgspec.Struct, frozen=True):
    """The traffic that a cut has blocked so far."""

    packets: int
    bytes: int


class Network(ABC):
    """A set of hosts and the links between them. ``services`` maps each host to its listening ports.

    Call `open` on the main thread to create the hosts, and await `start` before using them. Everything is removed by
    `close`, or when the creating process dies.
    """

    kind: str
    unit: str
    """The unit that `Stopped.packets` counts."""

    def __init__(self, services: Mapping[str, Sequence[int]]) -> None:
        self.hosts = tuple(services)
        self.services = {host: tuple(ports) for host, ports in services.items()}
        self.ways: frozenset[DirectedLink] = frozenset()
        """The links that are currently cut."""
        self.impaired: dict[DirectedLink, Impairment] = {}
        """The current impairment of each link. A link that is also cut carries nothing."""
        self._changing = asyncio.Lock()  # so that the newest rules are the last to be applied

    @abstractmethod
    def open(self) -> None:
        """Create the hosts. If this machine cannot do that, clean up and raise `ConfigError`."""

    async def start(self) -> None:  # noqa: B027 - not every network has anything to do
        """Start forwarding traffic."""

    @abstractmethod
    def inside(self, host: str, *, refuses_root: bool = False) -> tuple[str, ...]:
        """Return the wrapper arguments that run a command on the host, as a non-root user if ``refuses_root``."""

    @abstractmethod
    def listen(self, host: str) -> str:
        """Return the listen address for services on the host. They must also be reachable at 127.0.0.1 there."""

    @abstractmethod
    def reach(self, src: str, dst: str, port: int) -> tuple[str, int]:
        """Return the address at which ``src`` reaches a port of ``dst``. The lab itself uses 127.0.0.1:``port``."""

    async def cut(self, ways: Iterable[DirectedLink]) -> None:
        """Block these links in addition to those already cut, and reset the counters."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.ways |= ways
            await self._apply()

    async def heal(self) -> None:
        async with self._changing:
            self.ways = frozenset()
            await self._apply()

    async def mend(self, ways: Iterable[DirectedLink]) -> None:
        """Unblock these links, leaving other cuts in place, and reset the counters."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.ways -= ways
            await self._apply()

    async def impair(self, ways: Iterable[DirectedLink], impairment: Impairment) -> None:
        """Apply an impairment to these links. The `carried` counters of a new impairment start at zero."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.impaired |= dict.fromkeys(ways, impairment)
            await self._apply()

    async def repair(self, ways: Iterable[DirectedLink]) -> None:
        """Remove the impairment from these links."""
        async with self._changing:
            self.impaired = {way: each for way, each in self.impaired.items() if way not in {*ways}}
            await self._apply()

    @abstractmethod
    async def _apply(self) -> None:
        """Apply the current cuts and impairments."""

    @abstractmethod
    async def carried(self) -> dict[DirectedLink, Carried]:
        """Return the delivered and lost traffic of each impaired link, as proof of the impairment."""

    @abstractmethod
    async def stopped(self) -> dict[DirectedLink, Stopped]:
        """Return the blocked traffic of each cut link, as proof of the cut."""

    @abstractmethod
    def close(self) -> None:
        """Remove the network. Calling this again does nothing."""

    async def proof(self) -> tuple[bool, str]:
        """Return whether every cut link has blocked some traffic, and a description of the counters."""
        found = await self.stopped()
        said = "; ".join(
            f"{way}: {each.packets} {self.unit}, {each.bytes} bytes stopped" for way, each in sorted(found.items())
        )
        return bool(found) and all(each.packets for each in found.values()), f"{self.kind}: {said or 'nothing is cut'}"

    def _check(self, ways: Iterable[DirectedLink]) -> None:
        unknown = {host for way in ways for host in (way.src, way.dst)} - set(self.hosts)
        assert not unknown, f"no such hosts: {unknown}"
