"""The faults of the IAM failover suite. Each removes one dependency and records proof that it did."""

import signal
import time
from abc import abstractmethod
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.waiting import Polling
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.resources import ShiftedClock
from plasmacloud.lab.targets.iam.deployment import SERVERS, SERVICE
from plasmacloud.lab.targets.iam.rig import IamRig
from plasmacloud.sandbox.clocks.wall_clock import clocks_problem
from plasmacloud.sandbox.network.base import DirectedLink, isolate
from plasmacloud.verify.events import CutEnded, ProcessEnded

_END_S: Final = 10.0
_PROOF_S: Final = 5.0
_LOOK_S: Final = 0.05


class IamFault(Fault[IamRig]):
    """A fault. ``away`` describes what becomes unavailable; the other attributes are described in `State`."""

    away: str
    changes_wait = False
    service_deaf = False

    async def undo(self, rig: IamRig) -> None:
        """Do nothing, because not every fault has a cause that can be removed."""


class Killed(IamFault):
    """Kills several processes at once, and restarts them when the fault ends."""

    def __init__(self) -> None:
        self._victims: Sequence[str] = ()

    @abstractmethod
    async def choose(self, rig: IamRig) -> Sequence[str]:
        """Return the names of the processes to kill."""

    async def inject(self, rig: IamRig) -> int:
        self._victims = await self.choose(rig)
        rig.doing(f"killing {', '.join(self._victims)}")
        victims = {name: rig.site.processes()[name] for name in self._victims}
        rig.ended_pids |= {process.pid for process in victims.values()}
        at_ns = rig.record_fault(self.name, *victims)
        for process in victims.values():
            process.signal(signal.SIGKILL)
        rig.site.listening -= set(self._victims)
        ends = {name: await process.wait_async(_END_S) for name, process in victims.items()}
        for name, status in ends.items():
            rig.record(ProcessEnded, node=name, pid=victims[name].pid, status=status)
        said = ", ".join(f"{name} (process {victims[name].pid}) with status {status}" for name, status in ends.items())
        landed = all(status == -signal.SIGKILL for status in ends.values())
        rig.record_proof(self.name, landed, f"waitpid: reaped {said}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await rig.restart(*self._victims)


class StoreLeaderKilled(Killed):
    """Kills the store's leader, which forces an election."""

    name = "store-leader-killed"
    away = "the store's leader"

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return (await rig.store_leader(),)


class ServerKilled(Killed):
    """Kills the identity server that clients try first."""

    name = "server-killed"
    away = "one identity server"

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return SERVERS[:1]


class ServersKilled(Killed):
    """Kills all identity servers, so that logins and changes are impossible."""

    name = "servers-killed"
    away = "all identity servers"
    changes_wait = True

    async def choose(self, rig: IamRig) -> Sequence[str]:
        return SERVERS


class StoreLost(Killed):
    """Kills a majority of the store's members, so that the store loses quorum."""

    name = "store-lost"
    away = "the store"
    changes_wait = True
    service_deaf = True

    async def choose(self, rig: IamRig) -> Sequence[str]:
        names = rig.site.store.names
        return names[: len(names) // 2 + 1]


class CutOff(IamFault):
    """Partitions ``hosts`` from the store. The lab can still reach them."""

    hosts: tuple[str, ...]

    def __init__(self) -> None:
        self._since_ns = 0

    def ways(self, rig: IamRig) -> tuple[DirectedLink, ...]:
        """Return the network paths to cut."""
        return rig.site.store_links(self.hosts)

    async def inject(self, rig: IamRig) -> int:
        rig.doing(f"cutting off {', '.join(self.hosts)}")
        network = rig.site.network
        at_ns = self._since_ns = rig.record_fault(self.name, *self.hosts)
        await network.cut(self.ways(rig))
        async for _ in Polling(_PROOF_S, _LOOK_S):
            stopped = {way: each.packets for way, each in (await network.stopped()).items() if each.packets}
            landed = {way.src for way in stopped} >= set(self.hosts)
            if landed:
                break
        said = "; ".join(f"{way}: {count} {network.unit} stopped" for way, count in sorted(stopped.items()))
        rig.record_proof(self.name, landed, f"{network.kind}: {said or 'nothing stopped'}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await rig.site.network.heal()
        lasted_ms = (time.monotonic_ns() - self._since_ns) / 1e6
        for host in self.hosts:
            rig.record(CutEnded, node=host, fault=self.name, lasted_ms=lasted_ms)


class ServerCutOff(CutOff):
    """Partitions one identity server from the store. It still responds, but cannot serve requests."""

    name = "server-cut-off"
    away = "the store, for one identity server"
    hosts = SERVERS[:1]


class ServersCutOff(CutOff):
    """Partitions all identity servers from the store. They still respond, but cannot serve requests."""

    name = "servers-cut-off"
    away = "the store, for all identity servers"
    changes_wait = True
    hosts = SERVERS


class ServiceCutOff(CutOff):
    """Partitions the service from the store and the identity servers."""

    name = "service-cut-off"
    away = "everything, for one service"
    service_deaf = True
    hosts = (SERVICE,)

    def ways(self, rig: IamRig) -> tuple[DirectedLink, ...]:
        return isolate(SERVICE, (*rig.site.store.names, *SERVERS))


class KeysReplaced(IamFault):
    """Replaces the signing keys, which immediately invalidates every access token."""

    name = "keys-replaced"
    away = "the signing keys (replaced)"

    async def inject(self, rig: IamRig) -> int:
        rig.doing("replacing the signing keys")
        before = await rig.keys()
        at_ns = rig.record_fault(self.name, *SERVERS)
        status, printed = await rig.site.plasma("token", "replace-keys")
        after = await rig.keys()
        landed = status == 0 and bool(after) and not before & after
        evidence = f"plasma token replace-keys: {printed}; keys before: {_list(before)}; after: {_list(after)}"
        rig.record_proof(self.name, landed, evidence)
        return at_ns


class KeysRotated(IamFault):
    """Ages the signing keys by a month, so that the servers rotate them."""

    name = "keys-rotated"
    away = "the signing key (rotated after a month)"

    async def inject(self, rig: IamRig) -> int:
        rig.doing("waiting for key rotation")
        before = await rig.signing_key()
        at_ns = rig.record_fault(self.name, *SERVERS)
        await rig.age_keys(days=29.5)

        async def another() -> bool:
            return len(await rig.keys()) > 1

        await rig.poll(another, what="the servers create a new signing key")
        await rig.age_keys(days=1.1)  # a new key signs after one day; token times are whole seconds
        after = await rig.signing_key()
        evidence = f"signed with {before} before, with {after} now; known: {_list(await rig.keys())}"
        rig.record_proof(self.name, before != after, evidence)
        return at_ns


class ClockAhead(IamFault):
    """Moves the service's wall clock forward by more than the lifetime of an access token."""

    name = "clock-ahead"
    away = "correct time on one service (an hour ahead)"
    seconds = 3600

    def __init__(self) -> None:
        self._clock = ShiftedClock(self.seconds)

    async def inject(self, rig: IamRig) -> int:
        at_ns = rig.record_fault(self.name, SERVICE)
        landed, evidence = await self._clock.begin(rig.site.programs[SERVICE])
        rig.record_proof(self.name, landed, f"{SERVICE}: {evidence}")
        return at_ns

    async def undo(self, rig: IamRig) -> None:
        await self._clock.end(rig.site.programs[SERVICE])


class ClockBehind(ClockAhead):
    """Moves the service's wall clock back, so that all tokens appear to be issued in the future."""

    name = "clock-behind"
    away = "correct time on one service (an hour behind)"
    seconds = -3600


def _list(keys: frozenset[str]) -> str:
    return ", ".join(sorted(keys))


FAULTS: Final[tuple[type[IamFault], ...]] = (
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
"""The fault of each trial, in order. Further trials repeat the sequence."""


def supported_faults() -> list[type[IamFault]]:
    """Return the faults in `FAULTS` that this machine supports."""
    return [fault for fault in FAULTS if not (issubclass(fault, ClockAhead) and clocks_problem())]
