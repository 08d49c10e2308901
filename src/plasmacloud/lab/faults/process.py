"""Faults that terminate processes with SIGKILL or SIGTERM, on one node or on all nodes at once.

The proof is the exit status from waitpid, which no other process can forge, and a new PID after the restart.
"""

import asyncio
import signal
import time
from collections.abc import Sequence

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.verify.events import FaultInjected, NodeRestarted, ProcessEnded

END_DEADLINE_S = 15.0


class EndProcess(Fault[Rig]):
    """Send a signal that ends the processes of ``nodes``; `undo` starts them again."""

    def __init__(self, name: str, signum: signal.Signals, nodes: Sequence[str]) -> None:
        assert nodes
        self.name = name
        self.nodes = tuple(nodes)
        self._signum = signum
        self._old_pids: dict[str, int] = {}

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"{self.name}: {', '.join(self.nodes)}")
        processes = {name: rig.cluster[name].process for name in self.nodes}
        self._old_pids = {name: process.pid for name, process in processes.items()}
        rig.ended_pids.update(self._old_pids.values())
        rig.watcher.fast(True)
        rig.watcher.forget(*self.nodes)
        at_ns = time.monotonic_ns()
        try:
            last_ns = self.send(list(processes.values()))
        except ProcessError as error:
            rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=self.nodes)
            rig.record_proof(self.name, landed=False, evidence=str(error))
            return at_ns
        spread_us = (last_ns - at_ns) / 1e3
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=self.nodes)
        proofs = await asyncio.gather(*(self._ended(rig, name) for name in self.nodes))
        evidence = "; ".join(text for _, text in proofs)
        if len(self.nodes) > 1:
            evidence += f"; all signals sent within {spread_us:.0f} us"
        evidence = "; ".join([evidence, *await self.after_end(rig)])
        rig.record_proof(self.name, all(ok for ok, _ in proofs), evidence)
        return at_ns

    def send(self, processes: Sequence[ManagedProcess]) -> int:
        """Signal the processes, and return the time at which the last of them was hit. Raises `ProcessError`."""
        for process in processes:
            process.signal(self._signum)
        return time.monotonic_ns()

    async def after_end(self, rig: Rig) -> list[str]:
        """Complete the fault once all processes have ended, and return what that adds to the proof."""
        return []

    async def undo(self, rig: Rig) -> None:
        rig.doing(f"restarting {', '.join(self.nodes)}")
        for name in self.nodes:
            if not rig.cluster[name].running:
                pid = rig.start_node(name)
                rig.record(NodeRestarted, node=name, old_pid=self._old_pids[name], new_pid=pid)

    async def _ended(self, rig: Rig, name: str) -> tuple[bool, str]:
        process = rig.cluster[name].process
        pid = process.pid
        try:
            status = await process.wait_async(END_DEADLINE_S)
        except ProcessError:
            process.kill()
            return False, f"{name} (process {pid}) ignored {self._signum.name} for {END_DEADLINE_S:g} s"
        rig.record(ProcessEnded, node=name, pid=pid, status=status)
        landed = status == -self._signum if self._signum is signal.SIGKILL else True
        cause = signal.Signals(-status).name if status < 0 else f"exit status {status}"
        return landed, f"waitpid: {name} (process {pid}) ended by {cause}"


def kill(*nodes: str) -> EndProcess:
    """Return a fault that crashes the nodes with SIGKILL."""
    return EndProcess("kill", signal.SIGKILL, nodes)


def terminate(*nodes: str) -> EndProcess:
    """Return a fault that stops the nodes cleanly with SIGTERM."""
    return EndProcess("terminate", signal.SIGTERM, nodes)


def restart_if_exited(rig: Rig, node: str, old_pid: int) -> None:
    """Restart a node that exited because of a fault. Do nothing if it is still running."""
    if not rig.cluster[node].running:
        rig.ended_pids.add(old_pid)
        pid = rig.start_node(node)
        rig.record(NodeRestarted, node=node, old_pid=old_pid, new_pid=pid)
