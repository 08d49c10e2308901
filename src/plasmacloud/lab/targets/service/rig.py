"""The rig for a user's service, which exposes less state than a store with etcd's protocol.

The leader is known when exactly one node claims leadership. A node has caught up when it returns the most recently
written value.
"""

import asyncio
import time
from typing import Final

from plasmacloud.base.process_tree import Orphans
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.server_logs import shorten
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.service.definition import milliseconds
from plasmacloud.lab.targets.service.setup_step import run_setup
from plasmacloud.lab.targets.service.target import ServiceTarget
from plasmacloud.verify.events import CaughtUp

_LOOK_S: Final = 0.25
_ASK_S: Final = 0.05
_CALL_S: Final = 2.0


class ServiceRig(Rig):
    """The cluster, workload and watcher of one scenario on a user's service."""

    def __init__(self, plan: ScenarioPlan, cluster: Cluster, recorder: Recorder, target: ServiceTarget) -> None:
        super().__init__(plan, cluster, recorder)
        self._lighter = target.fit_load(plan.scenario)
        self._target = target
        self._orphans = Orphans(target.context.started)
        self._logs: asyncio.Task[None] | None = None
        self._shown_by = cluster.names[0]
        self._loud: set[str] = set()

    async def start(self) -> None:
        """Start all nodes, run the setup step, and wait until each is ready."""
        self._logs = asyncio.create_task(self._keep_logs_short())
        await super().start()
        self.note(f"keys are sent with hyphens for slashes and the suffix -{self._target.context.mark}")
        if self._lighter:
            self.note(self._lighter)
        if self._target.definition.setup_step is not None:
            self.doing("running the setup step")
            self.note(f"setup: {await run_setup(self._target, self.cluster)}")
        self.doing("waiting until every node is ready")

        def ready() -> bool:
            gone = self.cluster.ended()
            if gone:
                left = self._orphans.find()
                stay = [f"it left process {left[0]} behind: run the service in the foreground"] if left else []
                raise WaitTimeout("; ".join([*gone, *stay]))
            return all(name in self.watcher.latest for name in self.cluster.names)

        within_s = milliseconds(self._target.definition.ready.within) / 1000
        await self.watcher.until(ready, timeout=within_s, what="every node is ready")

    async def stop(self) -> None:
        if self._logs is not None:
            self._logs.cancel()
        try:
            await super().stop()
        finally:
            left = self._orphans.end()
            self._shorten_logs()
            if left:
                self.note(f"killed processes {left}, which had daemonized")

    def agreed_leader(self) -> Leadership | None:
        running = self.cluster.running()
        samples = [self.watcher.latest.get(name) for name in running]
        if not running or None in samples:
            return None
        if not self._target.names_leader:
            return Leadership("", 0, 0)
        leaders = [sample for sample in samples if sample is not None and sample.leader]
        return Leadership(leaders[0].node, leaders[0].member, 0) if len(leaders) == 1 else None

    async def caught_up(self) -> bool:
        self.doing("waiting until every node has caught up")
        began = time.monotonic()
        deadline = began + self.plan.recovery_deadline_s
        number = self._barriers + 1
        key = f"lab-barrier-{number}"  # always a new key: some services cannot overwrite
        await self._barrier(deadline, key)
        behind = self.cluster.running()
        while behind and time.monotonic() < deadline:
            shown = [name for name in behind if await self._shows(name, key, str(number))]
            if shown and not self._target.reads_every_node:
                self._shown_by, shown = shown[0], behind
            behind = [name for name in behind if name not in shown]
            if behind:
                await asyncio.sleep(_ASK_S)
        waited_ms = (time.monotonic() - began) * 1e3
        self.record(CaughtUp, ok=not behind, revision=number, waited_ms=waited_ms, behind=tuple(behind))
        return not behind

    def read_from(self) -> list[str]:
        return self.cluster.names if self._target.reads_every_node else [self._shown_by]

    async def _shows(self, name: str, key: str, value: str) -> bool:
        connection = self._target.connect(self.cluster[name].spec)
        try:
            shown = await connection.holds(key, timeout=_CALL_S) == value
            return shown and await self._target.is_fully_replicated(self.cluster[name].spec)
        except AttemptFailed:
            return False
        finally:
            await connection.close()

    async def _keep_logs_short(self) -> None:
        while True:
            self._shorten_logs()
            await asyncio.sleep(_LOOK_S)

    def _shorten_logs(self) -> None:
        for node in self.cluster.nodes.values():
            if shorten(node.process.log_path) and node.name not in self._loud:
                self._loud.add(node.name)
                self.note(f"the log of {node.name} grew too large and was truncated")
