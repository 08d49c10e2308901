"""Network partitions between nodes, in one or both directions. Clients can still reach every node.

The proof is the network's count of blocked packets.
"""

import time
from collections.abc import Iterable

from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.sandbox.network.base import DirectedLink, isolate
from plasmacloud.verify.events import CutEnded

_PROOF_S = 5.0
_LOOK_S = 0.05


class CutOff(Fault[Rig]):
    """Isolates one node; `undo` heals the network. The cluster must have been created with ``cuttable``."""

    name = "cut-off"

    def __init__(self, node: str) -> None:
        self.node = node

    async def inject(self, rig: Rig) -> int:
        network = rig.cluster.network
        assert network is not None, "the scenario did not request a network that can be partitioned"
        rig.doing(f"isolating {self.node}")
        rig.watcher.fast(True)
        at_ns = rig.record_fault(self.name, self.node)
        await network.cut(isolate(self.node, rig.cluster.names))
        async for _ in Polling(_PROOF_S, _LOOK_S):
            landed, evidence = await network.proof()
            if landed:
                break
        rig.record_proof(self.name, landed, evidence)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if rig.cluster.network is not None:
            await rig.cluster.network.heal()


class CutLinks(Fault[Rig]):
    """Blocks some links to or from ``node``, possibly overlapping with other partitions.

    ``present`` lists the active cuts and is shared by all faults that may overlap. An idle link proves nothing, so
    `inject` waits up to ``lasts_s`` for blocked traffic.
    """

    def __init__(
        self, name: str, node: str, ways: Iterable[DirectedLink], lasts_s: float, present: list[frozenset[DirectedLink]]
    ) -> None:
        self.name = name
        self.node = node
        self._ways = frozenset(ways)
        self._lasts_s = lasts_s
        self._present = present
        self._since_ns = 0

    async def inject(self, rig: Rig) -> int:
        network = rig.cluster.network
        assert network is not None, "the scenario did not request a network that can be partitioned"
        rig.doing(f"{self.name}: {self.node}")
        rig.watcher.fast(True)
        at_ns = self._since_ns = rig.record_fault(self.name, self.node)
        self._present.append(self._ways)
        await network.cut(self._ways)
        async for _ in Polling(self._lasts_s, _LOOK_S):
            landed, said = await self.proof(rig)
            if landed:
                break
        rig.record_proof(self.name, landed, f"{network.kind}: {said}")
        return at_ns

    async def proof(self, rig: Rig) -> tuple[bool, str]:
        """Return whether the cut has blocked any traffic yet, and a description of the counters."""
        network = rig.cluster.network
        assert network is not None
        found = {way: each for way, each in (await network.stopped()).items() if way in self._ways}
        said = "; ".join(f"{way}: {each.packets} {network.unit} stopped" for way, each in sorted(found.items()))
        return any(each.packets for each in found.values()), said

    async def undo(self, rig: Rig) -> None:
        if rig.cluster.network is not None and self._ways in self._present:
            self._present.remove(self._ways)
            await rig.cluster.network.mend(self._ways.difference(*self._present))
            lasted_ms = (time.monotonic_ns() - self._since_ns) / 1e6
            rig.record(CutEnded, node=self.node, fault=self.name, lasted_ms=lasted_ms)
