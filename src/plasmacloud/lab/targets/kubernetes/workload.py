"""The Kubernetes workload: clients that create ConfigMaps and list them, and one watch of all of them."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.kubernetes.api import CONFIG_MAPS, KubernetesApi
from plasmacloud.lab.targets.kubernetes.observations import Listed, Observation, Watched
from plasmacloud.verify.history import Op, Outcome

KEY_PREFIX: Final = "lab-"
API_SERVER: Final = "apiserver"
_AGAIN_S: Final = 0.2


class KubernetesWorkload:
    """All clients, and the counters that the steps wait on."""

    def __init__(self, recorder: Recorder, plan: ScenarioPlan, observe: Callable[[Observation], None]) -> None:
        self.trial = 0
        self.acknowledged = 0
        self.newest_invoke_acknowledged_ns = 0
        self.created: list[str] = []
        self.written_revision = 0
        self.watched_revision = 0
        self._recorder = recorder
        self._plan = plan
        self._observe = observe
        self._changes = ChangeSignal()
        self._finishing = False
        self._writers: list[asyncio.Task[None]] = []
        self._watchers: list[asyncio.Task[None]] = []

    def start(self, api: KubernetesApi, revision: int) -> None:
        """Start the clients, and a watch of the changes after ``revision``."""
        self.watched_revision = revision
        self._watchers = [asyncio.create_task(self._watch(api))]
        self._writers = [asyncio.create_task(self._write(api, number)) for number in range(self._plan.clients)]

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every change. Re-raises a crashed client's exception."""

        def holds() -> bool:
            for task in (*self._writers, *self._watchers):
                if task.done():
                    task.result()
            return condition()

        return await self._changes.until(holds, timeout=timeout)

    async def finish(self) -> None:
        """Stop writing, and give the watch time to deliver everything that was acknowledged."""
        self._finishing = True
        await asyncio.wait(self._writers, timeout=self._plan.recovery_deadline_s)
        await self.wait(lambda: self.watched_revision >= self.written_revision, timeout=self._plan.recovery_deadline_s)
        await self.stop()

    async def stop(self) -> None:
        """Stop immediately. In-flight writes are recorded with an unknown outcome."""
        await cancel_all(*self._writers, *self._watchers)

    async def _write(self, api: KubernetesApi, number: int) -> None:
        rng = random.Random(f"{self._plan.seed}/config-maps/{number}")
        period_s, timeout = self._plan.clients / self._plan.rate_per_s, self._plan.op_timeout_ms / 1000
        for seq in count(1):
            await asyncio.sleep(rng.uniform(0.5, 1.5) * period_s)
            if self._finishing:
                return
            key = f"{KEY_PREFIX}{self.trial:03d}-{number:02d}-{seq:05d}"
            if await self._create(api, number, seq, key, f"{rng.getrandbits(48):012x}") and seq % 2:
                with suppress(AttemptFailed):  # a failed read claims nothing
                    found = await api.json(CONFIG_MAPS, timeout=timeout, labelSelector=f"key={key}")
                    self._observe(Listed(self.trial, key, bool(found["items"])))

    async def _create(self, api: KubernetesApi, number: int, seq: int, key: str, value: str) -> bool:
        trial, invoke_ns = self.trial, time.monotonic_ns()
        body = {"metadata": {"name": key, "labels": {"key": key}}, "data": {"value": value}}
        revision, problem, answered = 0, "cancelled", False
        try:
            created = await api.json(CONFIG_MAPS, body, timeout=self._plan.op_timeout_ms / 1000)
            revision, problem, answered = int(created["metadata"]["resourceVersion"]), "", True
        except AttemptFailed as failed:
            problem, answered = str(failed), failed.answered
        finally:
            outcome, now_ns = Outcome.OK if revision else Outcome.INFO, time.monotonic_ns()
            self._recorder.op(
                Op(trial, number, seq, API_SERVER, key, value, invoke_ns, now_ns, outcome, revision, problem, answered)
            )
        if revision:
            self.acknowledged += 1
            self.created.append(key)
            self.written_revision = max(self.written_revision, revision)
            self.newest_invoke_acknowledged_ns = max(self.newest_invoke_acknowledged_ns, invoke_ns)
        self._changes.notify()
        return bool(revision)

    async def _watch(self, api: KubernetesApi) -> None:
        """Watch as an informer does, resuming from the last event, but without ever listing again."""
        while True:
            with suppress(AttemptFailed):
                async for event in api.watch(CONFIG_MAPS, resourceVersion=str(self.watched_revision)):
                    kind, found = event["type"], event["object"]
                    if kind == "ERROR":
                        self._observe(Watched(kind, found.get("message", ""), self.watched_revision))
                        continue
                    self.watched_revision = int(found["metadata"]["resourceVersion"])
                    if kind != "BOOKMARK":
                        self._observe(Watched(kind, found["metadata"]["name"], self.watched_revision))
                    self._changes.notify()
            await asyncio.sleep(_AGAIN_S)
