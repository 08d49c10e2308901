"""Continuous polling of every node's status: its leader, term and applied revision.

Each node has its own polling task, so that an unresponsive node does not delay the others. Polling is normally slow,
and speeds up around a fault to resolve the detection and election times.

The polls split an outage into the phases *noticed*, *elected* and *serving*.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.cluster import Cluster, Node
from plasmacloud.lab.engine.connection import Connection
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.server_logs import last_log_line
from plasmacloud.verify.observations import StatusSample

CALM_S = 0.05
FAST_S = 0.004
_TIMEOUT_S = 0.5


class WaitTimeout(PlasmaError):
    """The system under test did not reach the expected state before the deadline."""


class Poller(ABC):
    """Observes nodes in background tasks, which signal each response."""

    def __init__(self) -> None:
        self._changes = ChangeSignal()
        self._tasks: list[asyncio.Task[None]] = []

    async def stop(self) -> None:
        await cancel_all(*self._tasks)

    async def until(self, condition: Callable[[], bool], *, timeout: float, what: str) -> None:
        """Wait until ``condition`` holds, re-evaluating it after every poll. Raises `WaitTimeout` on timeout."""
        if not await self._changes.until(condition, timeout=timeout):
            raise WaitTimeout(f"timed out after {timeout:g} s waiting until {what}", hint=self.describe())

    @abstractmethod
    def describe(self) -> str:
        """Describe the state of all nodes in one line, for error messages."""


class StatusPoller(Poller):
    """Polls the status of all nodes. ``latest`` holds the latest response of each running node."""

    def __init__(self, cluster: Cluster, recorder: Recorder, *, untimed: bool = False) -> None:
        super().__init__()
        self._cluster = cluster
        self._recorder = recorder
        self._calm_s, self._fast_s = cluster.target.polls_s or (CALM_S, FAST_S)
        if untimed:
            self._fast_s = self._calm_s
        self._interval_s = self._calm_s
        self.latest: dict[str, StatusSample] = {}
        self._problems: dict[str, str] = {}

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._watch(node)) for node in self._cluster.nodes.values()]

    def fast(self, on: bool) -> None:
        """Switch between fast polling, used around a fault, and normal polling."""
        self._interval_s = self._fast_s if on else self._calm_s

    def forget(self, *names: str) -> None:
        """Discard the latest responses of nodes that are about to be hit by a fault."""
        for name in names:
            self.latest.pop(name, None)

    def describe(self) -> str:
        parts = []
        for node in self._cluster.nodes.values():
            sample = self.latest.get(node.name)
            files = self._cluster.power_cuts.rolled_back(node.name)
            damage = f" after a power cut that rolled back {files}" if files else ""
            if not node.running:
                status = node.process.returncode
                why = f": status {status}, {last_log_line(node.process.log_path)}" if status and status > 0 else ""
                parts.append(f"{node.name} is not running{damage}{why}")
            elif sample is None:
                problem = self._problems.get(node.name, "")
                parts.append(f"{node.name} is not responding{damage}" + (f" ({problem})" if problem else ""))
            elif not sample.term:
                parts.append(f"{node.name} {'is the leader' if sample.claims_leadership else 'is responding'}")
            else:
                parts.append(
                    f"{node.name} follows {sample.leader:x} in term {sample.term} at revision {sample.revision}"
                )
        return "; ".join(parts)

    async def _watch(self, node: Node) -> None:
        api = self._cluster.connect(node.name)
        incarnation = node.incarnation
        quiet = False  # the last poll failed and that has been recorded
        try:
            while True:
                if node.incarnation != incarnation:
                    # Reconnect to a restarted process, to avoid the old connection's backoff.
                    incarnation = node.incarnation
                    await api.close()
                    api = self._cluster.connect(node.name)
                if node.running:
                    sample = await self._ask(node, api)
                    if sample.answered or not quiet:
                        self._recorder.status(sample)
                    quiet = not sample.answered
                    self._problems[node.name] = sample.error
                    if sample.answered and sample.incarnation == node.incarnation and node.running:
                        self.latest[node.name] = sample
                    else:
                        self.latest.pop(node.name, None)
                else:
                    self.latest.pop(node.name, None)
                self._changes.notify()
                await asyncio.sleep(self._interval_s)
        finally:
            await api.close()

    async def _ask(self, node: Node, api: Connection) -> StatusSample:
        incarnation = node.incarnation
        sent_ns = time.monotonic_ns()
        try:
            answer = await api.status(timeout=_TIMEOUT_S)
        except AttemptFailed as error:
            return StatusSample(sent_ns, time.monotonic_ns(), node.name, incarnation, error=str(error))
        return StatusSample(
            sent_ns=sent_ns,
            at_ns=time.monotonic_ns(),
            node=node.name,
            incarnation=incarnation,
            member=answer.header.member_id,
            leader=answer.leader,
            term=answer.raftTerm,
            revision=answer.header.revision,
        )
