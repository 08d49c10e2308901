"""The base class of faults that affect a single node."""

from abc import abstractmethod

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import restart_if_exited


class NodeFault(Fault[Rig]):
    """A fault on one node. Subclasses implement `begin` and `end`; `undo` restarts the node if it has exited."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._pid: int | None = None  # the node's PID while the fault is active

    @abstractmethod
    async def begin(self, rig: Rig) -> tuple[bool, str]:
        """Apply the fault, and return whether it took effect together with the proof."""

    @abstractmethod
    async def end(self, rig: Rig) -> None:
        """Remove the fault. The node may have exited in the meantime."""

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"{self.name}: {self.node}")
        rig.watcher.fast(True)
        at_ns = rig.record_fault(self.name, self.node)
        self._pid = rig.cluster[self.node].process.pid
        landed, evidence = await self.begin(rig)
        rig.record_proof(self.name, landed, f"{self.node}: {evidence}")
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if self._pid is not None:
            await self.end(rig)
            restart_if_exited(rig, self.node, self._pid)
            self._pid = None
