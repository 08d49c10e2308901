"""A frozen process: SIGSTOP, later followed by SIGCONT. It keeps its connections and state but does not respond.

The proof is that /proc shows every thread in state ``T`` (stopped), both just after SIGSTOP and just before SIGCONT.
"""

import signal
import time

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.process_info import all_stopped, thread_states
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.base_rig import RecordingRig
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.verify.events import NodeThawed

_STATE_DEADLINE_S = 10.0


class Freeze(Fault[Rig]):
    """Sends SIGSTOP to one node; `undo` sends SIGCONT."""

    name = "freeze"

    def __init__(self, node: str) -> None:
        self.node = node
        self._frozen_ns: int | None = None

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"freezing {self.node}")
        process = rig.cluster[self.node].process
        rig.watcher.fast(True)
        rig.watcher.forget(self.node)
        at_ns = rig.record_fault(self.name, self.node)
        try:
            process.signal(signal.SIGSTOP)
        except ProcessError as error:
            rig.record_proof(self.name, landed=False, evidence=str(error))
            return at_ns
        self._frozen_ns = at_ns
        await prove_frozen(rig, self.name, self.node, process)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        if self._frozen_ns is None:
            return
        rig.doing(f"resuming {self.node}")
        await thaw(rig, self.node, rig.cluster[self.node].process, self._frozen_ns)
        self._frozen_ns = None


async def prove_frozen(rig: RecordingRig, fault: str, node: str, process: ManagedProcess) -> None:
    """Wait until SIGSTOP has taken effect, and record the states of the threads as proof."""
    states = await _wait_for_states(process.pid, stopped=True)
    evidence = f"/proc: threads of {node} (process {process.pid}) are in states {states or 'none'}"
    rig.record_proof(fault, all_stopped(states), evidence)


async def thaw(rig: RecordingRig, node: str, process: ManagedProcess, frozen_ns: int) -> int:
    """Send SIGCONT, record its effect, and return the time just before the signal, in ns."""
    before = thread_states(process.pid)
    at_ns = time.monotonic_ns()
    process.signal(signal.SIGCONT)
    after = await _wait_for_states(process.pid, stopped=False)
    rig.record(
        NodeThawed,
        at_ns=at_ns,
        node=node,
        pid=process.pid,
        frozen_ms=(at_ns - frozen_ns) / 1e6,
        states_before=before,
        states_after=after,
    )
    return at_ns


async def _wait_for_states(pid: int, *, stopped: bool) -> str:
    """Wait until all threads are stopped, or none is, and return their states even on timeout."""
    async for _ in Polling(_STATE_DEADLINE_S, 0.001):
        states = thread_states(pid)
        reached = all_stopped(states) if stopped else "T" not in states
        if reached:
            break
    return states
