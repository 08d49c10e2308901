"""The base class of all rigs: event recording, progress reporting and waiting for client traffic."""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.server_logs import last_log_line
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.verify.events import (
    AnyEvent,
    FaultInjected,
    FaultProof,
    LoopStall,
    Note,
    ServiceResumed,
    UnexpectedExit,
    UnsyncedDropped,
)

_TRAFFIC_S = 30.0
_TURN_S = 0.01
_STALL_S = 0.025


class Progress(msgspec.Struct):
    """The state of the running scenario, as shown by the live display."""

    doing: str = ""
    trial: int = 0
    last_rto_ms: float | None = None
    results: list[str] = []
    """Results of single trials that the display has yet to print."""


class Load(Protocol):
    """The part of a write workload that a rig waits on."""

    acknowledged: int
    newest_invoke_acknowledged_ns: int
    """The latest send time of any acknowledged write."""

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, and return whether it did within ``timeout`` seconds."""


class RecordingRig:
    """A scenario plan with its recorder. Events are attributed to the current ``trial``."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder) -> None:
        self.plan = plan
        self.recorder = recorder
        self.progress = Progress()
        self.trial = 0

    def record(self, make: Callable[..., AnyEvent], *, at_ns: int | None = None, **facts: object) -> AnyEvent:
        """Record an event of the current trial, now or at the given time."""
        event = make(at_ns=time.monotonic_ns() if at_ns is None else at_ns, trial=self.trial, **facts)
        self.recorder.event(event)
        return event

    def note(self, text: str) -> None:
        """Add a note for readers of the evidence."""
        self.record(Note, text=text)

    def record_fault(self, fault: str, *nodes: str) -> int:
        """Record that a fault is about to hit these nodes, and return the current time in ns."""
        return self.record(FaultInjected, fault=fault, nodes=nodes).at_ns

    def record_proof(self, fault: str, landed: bool, evidence: str) -> None:
        """Record whether a fault took effect."""
        self.record(FaultProof, fault=fault, landed=landed, evidence=evidence)

    def record_dropped(self, node: str, dropped: Dropped) -> None:
        """Record which unsynced writes a power cut dropped on a node."""
        self.record(UnsyncedDropped, node=node, **msgspec.structs.asdict(dropped))

    def doing(self, what: str) -> None:
        """Set the activity that the live display shows."""
        self.progress.doing = what


class BaseRig(RecordingRig):
    """A rig whose plan is executed under load."""

    workload: Load

    def __init__(self, plan: ScenarioPlan, recorder: Recorder) -> None:
        super().__init__(plan, recorder)
        self.ended_pids: set[int] = set()  # processes that the lab has terminated on purpose
        self._tasks: list[asyncio.Task[None]] = []

    def cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()

    def record_unexpected_exits(self, processes: Mapping[str, ManagedProcess]) -> None:
        """Record each of the named processes that exited unexpectedly, once per process."""
        for name, process in processes.items():
            if process.returncode is not None and process.pid not in self.ended_pids:
                words = last_log_line(process.log_path)
                self.record(UnexpectedExit, node=name, pid=process.pid, status=process.returncode, words=words)
                self.ended_pids.add(process.pid)

    async def traffic(self, count: int, *, timeout: float | None = None) -> None:
        """Wait for ``count`` more acknowledged writes. A timeout is not an error here: the checks count traffic."""
        if timeout is None:
            timeout = self.plan.recovery_deadline_s if self.plan.untimed else _TRAFFIC_S
        target = self.workload.acknowledged + count
        await self.workload.wait(lambda: self.workload.acknowledged >= target or self.hopeless(), timeout=timeout)

    def hopeless(self) -> bool:
        """Return whether no node is left that could serve requests."""
        return False

    async def resumed(self, after_ns: int) -> bool:
        """Wait until a write sent after ``after_ns`` is acknowledged, and record the result even on timeout."""
        workload = self.workload

        def done() -> bool:
            return workload.newest_invoke_acknowledged_ns > after_ns

        await workload.wait(lambda: done() or self.hopeless(), timeout=self.plan.recovery_deadline_s)
        ok = done()
        self.record(ServiceResumed, ok=ok, waited_ms=(time.monotonic_ns() - after_ns) / 1e6)
        return ok

    async def watch_stalls(self) -> None:
        """Record stalls of the lab's own event loop, which limit measurement accuracy. Runs until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + _TURN_S
            await asyncio.sleep(_TURN_S)
            late_s = loop.time() - due
            if late_s > _STALL_S:
                self.record(LoopStall, late_ms=late_s * 1e3)
