"""An upgrade of one node: a clean stop, then a restart with a different program on the same data."""

import signal
from collections.abc import Sequence

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.process import EndProcess


class ReplaceProgram(EndProcess):
    """Stops a node with SIGTERM; `undo` restarts it with ``argv``."""

    def __init__(self, name: str, node: str, argv: Sequence[str]) -> None:
        super().__init__(name, signal.SIGTERM, [node])
        self._argv = argv

    async def undo(self, rig: Rig) -> None:
        rig.cluster.prepare(self.nodes[0], self._argv)
        await super().undo(rig)
