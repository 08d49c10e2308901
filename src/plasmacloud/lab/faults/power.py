"""A power cut: all processes of the nodes are killed at once, and the writes that they had not synced are lost."""

import signal
from collections.abc import Sequence

from plasmacloud.lab.disks.power_cuts import describe
from plasmacloud.lab.faults.process import EndProcess
from plasmacloud.lab.rig import Rig


class PowerCut(EndProcess):
    """The scenario must set ``cuts_power``; otherwise only processes are killed, and the evidence says so."""

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__("power-loss", signal.SIGKILL, nodes)

    async def after_end(self, rig: Rig) -> list[str]:
        proofs = []
        for name in self.nodes:
            dropped = await rig.cluster.power_cuts.drop_unsynced(name)
            rig.record_dropped(name, dropped)
            proofs.append(f"{name}: {describe(dropped)}")
        return proofs
