"""A power cut: all processes of the nodes are killed at once, and the writes that they had not synced are lost."""

import os
import signal
import time
from collections.abc import Sequence

from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.process import EndProcess
from plasmacloud.sandbox.disks.power_cuts import describe


class PowerCut(EndProcess):
    """The scenario must set ``cuts_power``; otherwise only processes are killed, and the evidence says so."""

    cuts_power = True

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__("power-loss", signal.SIGKILL, nodes)

    def send(self, processes: Sequence[ManagedProcess]) -> int:
        """Stop all process groups first: finding and killing the descendants of one node takes too long.

        Otherwise the later nodes would outlive the first one, and could sync what it had sent them.
        """
        for process in processes:
            if process.running:
                os.killpg(process.pid, signal.SIGSTOP)  # Each node leads a process group of its own.
        stopped_ns = time.monotonic_ns()
        for process in processes:
            if process.running:
                process.signal(signal.SIGKILL)
        return stopped_ns

    async def after_end(self, rig: Rig) -> list[str]:
        proofs = []
        for name in self.nodes:
            dropped = await rig.cluster.power_cuts.drop_unsynced(name)
            rig.record_dropped(name, dropped)
            proofs.append(f"{name}: {describe(dropped)}")
        return proofs
