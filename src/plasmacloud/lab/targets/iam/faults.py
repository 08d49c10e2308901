"""What is taken away from those who ask who their callers are, one thing at a time; each with proof that it is gone."""

import asyncio
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final

from plasmacloud.lab.faults.resources import ShiftedClock
from plasmacloud.lab.sandbox.clocks.wall_clock import clocks_problem
from plasmacloud.lab.sandbox.network.base import Way, isolate
from plasmacloud.lab.targets.iam.deployment import SERVERS, SERVICE
from plasmacloud.lab.targets.iam.rig import IamRig
from plasmacloud.verify.events import CutEnded, FaultInjected, FaultProof, ProcessEnded

_END_S: Final = 10.0
_PROOF_S: Final = 5.0
_LOOK_S: Final = 0.05


class IamFault(ABC):
    """``away``: in words, for people. The rest as in `State`."""

    name: str
    away: str
    changes_wait = False
    service_deaf = False

    @abstractmethod
    async def inject(self, rig: IamRig) -> int:
        """Do it, and record it with its proof; returns the moment just before."""

    async def undo(self, rig: IamRig) -> None:  # noqa: B027 - not every fault has a cause that goes away
        """Its cause is gone."""


class Killed(IamFault):
    """Processes end, all at once, and are started again when it is over."""

    def __init__(self) -> None:
        self._victims: Sequence[str] = ()

    @abstractmethod
    async def choose(self, rig: IamRig) -> Sequence[str]:
        """Whom to kill."""

    async def inject(self, rig: IamRig) -> int:
        self._victims = await self.choose(rig)
        rig.doing(f"killing {', '.join(self._victims)}")
        victims = {name: rig.site.processes()[name] for name in self._victims}
        rig.killed |= {process.pid for process in victims.values()}
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=tuple(victims))
        for process in victims.values():
            process.signal(signal.SIGKILL)
        rig.site.listening -= set(self._victims)
        ends = {name: await process.wait_async(_END_S) for name, process in victims.items()}
        for name, status in ends.items():
            rig.record(ProcessEnded, node=name, pid=victims[name].pid, status=status)
        said = ", ".join(f"{name} (process {victims[name].pid}) with status {status}" for name, status in ends.items())
        landed = all(status == -signal.SIGKILL for status in ends.values())
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"waitpid: ended {said}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await rig.restart(*self._victims)


class StoreLeaderKilled(Killed):
    """The store has another leader soon."""

    name = "store-leader-killed"
    away = "the store's leader"

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return (await rig.store_leader(),)


class ServerKilled(Killed):
    """The one that clients ask first."""

    name = "server-killed"
    away = "one identity server"

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return SERVERS[:1]


class ServersKilled(Killed):
    """Nobody can log in or change anything."""

    name = "servers-killed"
    away = "all identity servers"
    changes_wait = True

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return SERVERS


class StoreLost(Killed):
    """A majority of its members: it serves nobody."""

    name = "store-lost"
    away = "the store"
    changes_wait = True
    service_deaf = True

    async def choose(self, rig: IamRig) -> Sequence[str]:
        names = rig.site.store.names
        return names[: len(names) // 2 + 1]


class CutOff(IamFault):
    """Hosts lose the others; the lab still reaches them."""

    hosts: tuple[str, ...]

    def __init__(self) -> None:
        self._since_ns = 0

    def ways(self, rig: IamRig) -> tuple[Way, ...]:
        """What is cut."""
        return rig.site.ways_to_store(self.hosts)

    async def inject(self, rig: IamRig) -> int:
        rig.doing(f"cutting off {', '.join(self.hosts)}")
        network = rig.site.network
        at_ns = self._since_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=self.hosts)
        await network.cut(self.ways(rig))
        deadline = time.monotonic() + _PROOF_S
        while True:
            stopped = {way: each.packets for way, each in (await network.stopped()).items() if each.packets}
            landed = {way.src for way in stopped} >= set(self.hosts)
            if landed or time.monotonic() > deadline:
                break
            await asyncio.sleep(_LOOK_S)
        said = "; ".join(f"{way}: {count} {network.unit} stopped" for way, count in sorted(stopped.items()))
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"{network.kind}: {said or 'nothing stopped'}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await rig.site.network.heal()
        lasted_ms = (time.monotonic_ns() - self._since_ns) / 1e6
        for host in self.hosts:
            rig.record(CutEnded, node=host, fault=self.name, lasted_ms=lasted_ms)


class ServerCutOff(CutOff):
    """It answers, and can do nothing."""

    name = "server-cut-off"
    away = "the store, for one identity server"
    hosts = SERVERS[:1]


class ServersCutOff(CutOff):
    """All of them answer, and none can do anything."""

    name = "servers-cut-off"
    away = "the store, for all identity servers"
    changes_wait = True
    hosts = SERVERS


class ServiceCutOff(CutOff):
    """The service has nobody to ask."""

    name = "service-cut-off"
    away = "everything, for one service"
    service_deaf = True
    hosts = (SERVICE,)

    def ways(self, rig: IamRig) -> tuple[Way, ...]:
        return isolate(SERVICE, (*rig.site.store.names, *SERVERS))


class KeysReplaced(IamFault):
    """An administrator replaces the keys that sign: every access token is void at once."""

    name = "keys-replaced"
    away = "the keys that sign: replaced"

    async def inject(self, rig: IamRig) -> int:
        rig.doing("replacing the keys")
        before = await rig.keys()
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=SERVERS)
        status, printed = await rig.site.plasma("token", "replace-keys")
        after = await rig.keys()
        landed = status == 0 and bool(after) and not before & after
        evidence = f"plasma token replace-keys: {printed}; keys before: {_list(before)}; after: {_list(after)}"
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=evidence)
        return at_ns


class KeysRotated(IamFault):
    """The keys become a month older, and the servers see to the next one."""

    name = "keys-rotated"
    away = "the key that signs: a month old"

    async def inject(self, rig: IamRig) -> int:
        rig.doing("waiting for the next key")
        before = await rig.signing_key()
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=SERVERS)
        await rig.age_keys(days=29.5)

        async def another() -> bool:
            return len(await rig.keys()) > 1

        await rig.poll(another, what="the servers make another key")
        await rig.age_keys(days=1.1)  # it signs after a day, and tokens count in whole seconds
        after = await rig.signing_key()
        evidence = f"signed with {before} before, with {after} now; known: {_list(await rig.keys())}"
        rig.record(FaultProof, fault=self.name, landed=before != after, evidence=evidence)
        return at_ns


class ClockAhead(IamFault):
    """The service's wall clock jumps by more than an access token lives."""

    name = "clock-ahead"
    away = "the right time, for one service: an hour ahead"
    seconds = 3600

    def __init__(self) -> None:
        self._clock = ShiftedClock(self.seconds)

    async def inject(self, rig: IamRig) -> int:
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=(SERVICE,))
        landed, evidence = await self._clock.begin(rig.site.programs[SERVICE])
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"{SERVICE}: {evidence}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await self._clock.end(rig.site.programs[SERVICE])


class ClockBehind(ClockAhead):
    """All tokens seem to come from the future."""

    name = "clock-behind"
    away = "the right time, for one service: an hour behind"
    seconds = -3600


def _list(keys: frozenset[str]) -> str:
    return ", ".join(sorted(keys))


COURSE: Final[tuple[type[IamFault], ...]] = (
    StoreLeaderKilled,
    ServerKilled,
    ServersKilled,
    ServerCutOff,
    ServersCutOff,
    ServiceCutOff,
    StoreLost,
    KeysReplaced,
    KeysRotated,
    ClockAhead,
    ClockBehind,
)
"""The fault of each trial; then from the beginning."""


def course_here() -> list[type[IamFault]]:
    """Those of `COURSE` that this machine allows."""
    return [fault for fault in COURSE if not (issubclass(fault, ClockAhead) and clocks_problem())]
