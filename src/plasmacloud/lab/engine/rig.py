"""The rig: one cluster under load and observation, with the steps from which scenarios are built.

Every step waits for a condition with a deadline and records what happened. If the target misses the deadline, the step
raises `WaitTimeout`; the runner records the error and the checks turn it into a verdict.
"""

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import CALM_S, StatusPoller, WaitTimeout
from plasmacloud.lab.engine.workload import Workload, trial_prefix
from plasmacloud.verify.events import CaughtUp, LeaderSeen, NodeStarted, TrialBegan, WindowClosed
from plasmacloud.verify.observations import KeyRecord, Reading

START_DEADLINE_S = 30.0
AFTERMATH_OPS = 40
_BARRIER_KEY = "lab-barrier"
_CALL_TIMEOUT_S = 2.0
_READ_TIMEOUT_S = 20.0


class Leadership(msgspec.Struct, frozen=True):
    """The leader that all running nodes agree on."""

    node: str
    member: int
    term: int


class Undoable(Protocol):
    """The part of a fault's interface that the rig uses."""

    async def undo(self, rig: "Rig") -> None:
        """Remove the fault."""


class Rig(BaseRig):
    """The cluster, workload and status poller of one scenario run."""

    def __init__(self, plan: ScenarioPlan, cluster: Cluster, recorder: Recorder) -> None:
        super().__init__(plan, recorder)
        self.cluster = cluster
        self.rng = random.Random(f"{plan.seed}/{plan.target}/{plan.scenario}")
        self.workload: Workload = Workload(cluster, recorder, plan)
        self.watcher = StatusPoller(cluster, recorder, untimed=plan.untimed)
        self._barriers = 0
        self._barrier_revision = 0

    # -- start and stop ----------------------------------------------------------------------------------------

    def start_node(self, name: str) -> int:
        """Start the server of a node; returns its PID."""
        node = self.cluster[name]
        pid = node.start()
        self.record(NodeStarted, node=name, pid=pid, incarnation=node.incarnation)
        return pid

    def node_api(self, name: str) -> NodeApi:
        """Open a new etcd connection to one node. The caller must close it."""
        address = self.cluster[name].spec.client
        return NodeApi(address.host, address.port)

    async def start(self) -> None:
        """Start all members and the observers, but not the workload."""
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        self.doing("starting")
        self.watcher.start()
        for name in self.cluster.names:
            self.start_node(name)

    async def stop(self) -> None:
        """Stop the observers, the workload and all processes, in any state, and flush the evidence."""
        self.cancel_tasks()
        try:
            await self.workload.abort()
            await self.watcher.stop()
        finally:
            self.record_unexpected_exits(self.cluster.processes())
            self.cluster.kill_all()
            self.recorder.flush()

    def hopeless(self) -> bool:
        return not self.cluster.running()

    # -- conditions --------------------------------------------------------------------------------------------

    def agreed_leader(self) -> Leadership | None:
        """Return the leader if every running node currently reports the same leader and term, otherwise None."""
        running = self.cluster.running()
        samples = [self.watcher.latest.get(name) for name in running]
        claims = {(s.leader, s.term) for s in samples if s is not None}
        if not running or None in samples or len(claims) != 1:
            return None
        ((member, term),) = claims
        leaders = [s.node for s in samples if s is not None and s.member == member]
        return Leadership(leaders[0], member, term) if member and leaders else None

    async def stable(self, *, timeout: float | None = None) -> Leadership:
        """Wait until every running node has named the same leader twice in a row."""
        self.doing("waiting for a stable leader")
        asked_ns = time.monotonic_ns()
        first: Leadership | None = None

        def steady() -> bool:
            nonlocal asked_ns, first
            gone = self.cluster.ended()
            if gone:
                raise WaitTimeout("; ".join(gone))
            leadership = self.agreed_leader()
            if leadership is None or leadership != first:
                first, asked_ns = leadership, time.monotonic_ns()
                return False
            return all(self.watcher.latest[name].sent_ns > asked_ns for name in self.cluster.running())

        deadline = self.plan.recovery_deadline_s if timeout is None else timeout
        await self.watcher.until(steady, timeout=deadline, what="all nodes agree on a leader")
        assert first is not None
        self.record(LeaderSeen, node=first.node, member=first.member, term=first.term)
        return first

    async def caught_up(self) -> bool:
        """Write a barrier key, wait until every running node has applied it, and record the result even on timeout."""
        self.doing("waiting until every node has caught up")
        began_ns = time.monotonic_ns()
        deadline = time.monotonic() + self.plan.recovery_deadline_s
        revision = self._barrier_revision = await self._barrier(deadline)

        def applied() -> bool:
            return not self._behind(revision)

        try:
            await self.watcher.until(
                applied, timeout=max(0.1, deadline - time.monotonic()), what="every node has caught up"
            )
        except WaitTimeout:
            pass
        behind = tuple(self._behind(revision))
        self.record(
            CaughtUp,
            ok=not behind,
            revision=revision,
            waited_ms=(time.monotonic_ns() - began_ns) / 1e6,
            behind=behind,
        )
        return not behind

    def _behind(self, revision: int) -> list[str]:
        latest = self.watcher.latest
        return [n for n in self.cluster.running() if n not in latest or latest[n].revision < revision]

    async def _barrier(self, deadline: float, key: str = _BARRIER_KEY) -> int:
        """Write a key that is not part of the history, retrying until a node acknowledges it. Return its revision."""
        self._barriers += 1
        problem = "no node is running"
        while time.monotonic() < deadline:
            if not self.cluster.running():
                raise WaitTimeout("; ".join(self.cluster.ended()) or problem)
            for name in self.cluster.running():
                api = self.cluster.connect(name)
                try:
                    return await api.put(key, str(self._barriers), timeout=_CALL_TIMEOUT_S)
                except AttemptFailed as error:
                    problem = f"{name}: {error}"
                finally:
                    await api.close()
            await asyncio.sleep(CALM_S)
        raise WaitTimeout(f"no node accepted the barrier write: {problem}", hint=self.watcher.describe())

    # -- trials ------------------------------------------------------------------------------------------------

    async def begin_trial(self, trial: int, nodes: Callable[[Leadership], Sequence[str]] | None = None) -> Leadership:
        """Wait for a stable leader, route the clients to ``nodes`` (default: all) and wait for the minimum traffic."""
        self.workload.resume()
        leadership = await self.stable()
        self.workload.route(nodes(leadership) if nodes else self.cluster.names)
        await self.workload.begin_trial(trial)
        self.trial = self.progress.trial = trial
        self.record(TrialBegan, leader=leadership.node, leader_member=leadership.member, term=leadership.term)
        self.doing("writing")
        await self.traffic(self.plan.min_traffic + 10)
        # Randomize the timing of the fault relative to heartbeats and batches, so that trials differ.
        await asyncio.sleep(self.rng.uniform(0.0, 0.1))
        return leadership

    async def require_writes(self, after_ns: int, when: str = "after the fault") -> None:
        """Wait as `resumed` does, but raise `WaitTimeout` if no write succeeds."""
        self.doing(f"waiting for writes to succeed {when}")
        if not await self.resumed(after_ns):
            raise WaitTimeout(f"writes did not succeed {when}", hint=self.watcher.describe())

    async def finish_trial(self) -> None:
        """Wait for more traffic to show that service continues, then close the fault window."""
        await self.traffic(AFTERMATH_OPS, timeout=2.0)
        self.record(WindowClosed)
        self.watcher.fast(False)
        self.recorder.flush()

    async def end_trial(self, fault: "Undoable | None" = None) -> None:
        """Undo the fault if it is still active, wait for all nodes to catch up, and read back this trial's writes.

        Clients keep writing in the meantime; those writes belong to no trial.
        """
        await self.workload.begin_trial(0)
        if fault is not None:
            await fault.undo(self)
        if not await self.caught_up():
            raise WaitTimeout(
                "a node did not catch up after its restart, or the barrier write that it should show was lost",
                hint=self.watcher.describe(),
            )
        self.recorder.flush()
        await self.read_everywhere(f"trial-{self.trial:04d}", trial_prefix(self.trial))

    def read_from(self) -> list[str]:
        """Return the nodes to read back, by default all members."""
        return self.cluster.names

    async def read_everywhere(self, label: str, prefix: str) -> None:
        """Read each node's local records under ``prefix`` at the revision of the last barrier.

        The fixed revision keeps the reads comparable even if a write with an unknown outcome commits between them.
        """
        self.doing("reading back")
        revision = self._barrier_revision
        began_ns = time.monotonic_ns()
        nodes: dict[str, list[KeyRecord]] = {}
        missing: dict[str, str] = {}
        for name in self.read_from():
            api = self.cluster.connect(name)
            try:
                nodes[name] = await api.read_prefix(prefix, revision, timeout=_READ_TIMEOUT_S)
            except AttemptFailed as error:
                missing[name] = str(error)
            finally:
                await api.close()
        self.recorder.reading(Reading(label, prefix, revision, began_ns, nodes, missing))

    async def finish(self, prefix: str) -> None:
        """Stop the workload, wait for all nodes to catch up, and read back everything under ``prefix``."""
        await self.workload.stop()
        self.trial = 0
        await self.caught_up()
        await self.read_everywhere("final", prefix)
