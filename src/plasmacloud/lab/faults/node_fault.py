"""What faults of one node have in common: they come, leave proof, and go; a node that has ended of it starts again."""

import time
from abc import abstractmethod

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import start_again
from plasmacloud.verify.events import FaultInjected, FaultProof


class NodeTrouble(Fault):
    """Subclasses say how it begins and ends."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._pid: int | None = None  # of the node, while the fault is there

    @abstractmethod
    async def begin(self, rig: Rig) -> tuple[bool, str]:
        """Apply the fault; whether it landed, and the proof."""

    @abstractmethod
    async def end(self, rig: Rig) -> None:
        """Take it away; the node may have ended."""

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"{self.name}: {self.node}")
        rig.watcher.fast(True)
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=(self.node,))
        self._pid = rig.cluster[self.node].process.pid
        landed, evidence = await self.begin(rig)
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"{self.node}: {evidence}")
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if self._pid is not None:
            await self.end(rig)
            start_again(rig, self.node, self._pid)
            self._pid = None
