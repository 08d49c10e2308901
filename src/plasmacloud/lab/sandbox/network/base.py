"""What a network is to a scenario: hosts, ways between them, cuts, and counters that prove that a cut was one.

A way has a direction. Cutting both between two hosts is a symmetric partition, cutting one of them is a one-way one.
The lab itself stands outside: it reaches every service through a port on loopback that no cut closes, as somebody at
the console of an isolated machine would.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from plasmacloud.lab.sandbox.network.impairment import Carried, Impairment

LOOPBACK = "127.0.0.1"


class Way(msgspec.Struct, frozen=True, order=True):
    """From one host to another."""

    src: str
    dst: str

    def __str__(self) -> str:
        return f"{self.src} -> {self.dst}"


def both(one: str, other: str) -> tuple[Way, Way]:
    """A symmetric cut between two hosts."""
    return Way(one, other), Way(other, one)


def isolate(host: str, others: Iterable[str]) -> tuple[Way, ...]:
    """A symmetric cut between one host and all others."""
    return tuple(way for other in others if other != host for way in both(host, other))


class Stopped(msgspec.Struct, frozen=True):
    """What a cut has kept from arriving so far."""

    packets: int
    bytes: int


class Network(ABC):
    """Hosts and the ways between them. ``services``: the ports that somebody listens on, by host.

    `open` makes the hosts, on the main thread; `start` is awaited before anything uses them. Everything that was made
    is gone after `close`, and after the death of the process that made it.
    """

    kind: str
    unit: str
    """What `Stopped.packets` counts."""

    def __init__(self, services: Mapping[str, Sequence[int]]) -> None:
        self.hosts = tuple(services)
        self.services = {host: tuple(ports) for host, ports in services.items()}
        self.ways: frozenset[Way] = frozenset()
        """What is cut at present."""
        self.impaired: dict[Way, Impairment] = {}
        """What is slow, narrow or loses something at present. A way that is cut, too, carries nothing."""
        self._changing = asyncio.Lock()  # so that the newest rules are the last to be applied

    @abstractmethod
    def open(self) -> None:
        """Make the hosts. Raises `ConfigError` when that cannot be done here; nothing is left then."""

    async def start(self) -> None:  # noqa: B027 - not every network has anything to do
        """Begin to carry traffic."""

    @abstractmethod
    def inside(self, host: str, *, refuses_root: bool = False) -> tuple[str, ...]:
        """The words before a command that is to run on the host. ``refuses_root``: its program does."""

    @abstractmethod
    def listen(self, host: str) -> str:
        """The address that services on the host listen on. Each must be reachable at 127.0.0.1 on the host itself."""

    @abstractmethod
    def reach(self, src: str, dst: str, port: int) -> tuple[str, int]:
        """Where programs on ``src`` find a service of ``dst``. The lab finds it at 127.0.0.1 and ``port``."""

    async def cut(self, ways: Iterable[Way]) -> None:
        """From now on nothing arrives on these ways, nor on those cut before. Counters begin at nought."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.ways |= ways
            await self._apply()

    async def heal(self) -> None:
        """Nothing is cut any more."""
        async with self._changing:
            self.ways = frozenset()
            await self._apply()

    async def mend(self, ways: Iterable[Way]) -> None:
        """These ways are open again; others stay cut. Counters begin at nought."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.ways -= ways
            await self._apply()

    async def impair(self, ways: Iterable[Way], impairment: Impairment) -> None:
        """From now on what passes on these ways suffers that. Counters of `carried` begin at nought."""
        self._check(ways := frozenset(ways))
        async with self._changing:
            self.impaired |= dict.fromkeys(ways, impairment)
            await self._apply()

    async def repair(self, ways: Iterable[Way]) -> None:
        """These ways are as good as ever."""
        async with self._changing:
            self.impaired = {way: each for way, each in self.impaired.items() if way not in {*ways}}
            await self._apply()

    @abstractmethod
    async def _apply(self) -> None:
        """Make `ways` and `impaired` true."""

    @abstractmethod
    async def carried(self) -> dict[Way, Carried]:
        """What has passed on each impaired way, and what was lost there: the proof that it is impaired."""

    @abstractmethod
    async def stopped(self) -> dict[Way, Stopped]:
        """What has been stopped so far on each way that is cut: the proof that it is."""

    @abstractmethod
    def close(self) -> None:
        """Remove everything. Does nothing the second time."""

    async def proof(self) -> tuple[bool, str]:
        """Whether something was stopped on every way that is cut, and the counters in words."""
        found = await self.stopped()
        said = "; ".join(
            f"{way}: {each.packets} {self.unit}, {each.bytes} bytes stopped" for way, each in sorted(found.items())
        )
        return bool(found) and all(each.packets for each in found.values()), f"{self.kind}: {said or 'nothing is cut'}"

    def _check(self, ways: Iterable[Way]) -> None:
        unknown = {host for way in ways for host in (way.src, way.dst)} - set(self.hosts)
        assert not unknown, f"no such hosts: {unknown}"
