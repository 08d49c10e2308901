"""Network impairments between nodes: delay, packet loss, limited bandwidth and a flapping link.

An impairment is proven by the counters of the traffic that it affected, and flapping by those of the blocked traffic.
"""

import asyncio
import contextlib
import random
import time
from typing import Final

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.sandbox.network.base import DirectedLink, isolate
from plasmacloud.sandbox.network.impairment import Impairment
from plasmacloud.verify.events import CutEnded

_PROOF_S: Final = 5.0
_LOOK_S: Final = 0.05
_PACKETS: Final = 20
"""The number of packets that must cross impaired links to prove the fault."""
_DOWN_S: Final = (0.1, 0.6)
_UP_S: Final = (0.1, 0.6)


class ImpairLinks(Fault[Rig]):
    """Impairs all links between ``node`` and the other nodes, or all links if no node is given."""

    def __init__(self, name: str, impairment: Impairment, node: str = "") -> None:
        self.name = name
        self.node = node
        self._impairment = impairment
        self._ways: frozenset[DirectedLink] = frozenset()
        self._since_ns = 0

    async def inject(self, rig: Rig) -> int:
        network = rig.cluster.network
        assert network is not None, "the scenario did not request a network that can be impaired"
        names = rig.cluster.names
        self._ways = frozenset(way for name in names for way in isolate(name, names) if self.node in ("", name))
        rig.doing(f"{self.name}: {self._impairment}")
        rig.watcher.fast(True)
        at_ns = self._since_ns = rig.record_fault(self.name, *((self.node,) if self.node else ()))
        await network.impair(self._ways, self._impairment)
        deadline = time.monotonic() + rig.plan.allowing_stalls(_PROOF_S)
        landed = False
        while not landed and time.monotonic() < deadline:
            await asyncio.sleep(_LOOK_S)
            carried = await network.carried()
            packets, lost = (
                sum(counts) for counts in zip(*((c.packets, c.lost) for c in carried.values()), strict=True)
            )
            landed = packets >= _PACKETS and (lost > 0 or not self._impairment.loss)
        said = f"{packets} {network.unit} on {len(carried)} links ({self._impairment}), {lost} lost"
        rig.record_proof(self.name, landed, f"{network.kind}: {said}")
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if rig.cluster.network is not None and self._ways:
            await rig.cluster.network.repair(self._ways)
            lasted_ms = (time.monotonic_ns() - self._since_ns) / 1e6
            rig.record(CutEnded, node=self.node, fault=self.name, lasted_ms=lasted_ms)
            self._ways = frozenset()


class Flapping(Fault[Rig]):
    """Repeatedly disconnects and reconnects one node until `undo`."""

    name = "flapping"

    def __init__(self, node: str, rng: random.Random) -> None:
        self.node = node
        self._rng = rng
        self._task: asyncio.Task[None] | None = None
        self._proven = asyncio.Event()
        self._times = self._stopped = self._since_ns = 0

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"flapping the link of {self.node}")
        rig.watcher.fast(True)
        at_ns = self._since_ns = rig.record_fault(self.name, self.node)
        self._task = asyncio.create_task(self._come_and_go(rig))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._proven.wait(), _PROOF_S)
        network = rig.cluster.network
        assert network is not None
        evidence = (
            f"{network.kind}: {self.node} was cut off {self._times} times; {self._stopped} {network.unit} stopped"
        )
        rig.record_proof(self.name, self._proven.is_set(), evidence)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if self._task is None:
            return
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self._task = None
        lasted_ms = (time.monotonic_ns() - self._since_ns) / 1e6
        rig.record(CutEnded, node=self.node, fault=self.name, lasted_ms=lasted_ms)

    async def _come_and_go(self, rig: Rig) -> None:
        network = rig.cluster.network
        assert network is not None, "the scenario did not request a network that can be partitioned"
        ways = isolate(self.node, rig.cluster.names)
        try:
            while True:
                await network.cut(ways)
                await asyncio.sleep(self._rng.uniform(*_DOWN_S))
                self._stopped += sum(each.packets for way, each in (await network.stopped()).items() if way in ways)
                self._times += 1
                if self._times > 1 and self._stopped:
                    self._proven.set()
                await network.mend(ways)
                await asyncio.sleep(self._rng.uniform(*_UP_S))
        finally:
            await network.mend(ways)
