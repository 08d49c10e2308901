"""The Kubernetes workload: clients that create ConfigMaps and list them, and one watch of all of them."""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.write_load import WriteLoad
from plasmacloud.lab.targets.kubernetes.api import CONFIG_MAPS, KubernetesApi
from plasmacloud.lab.targets.kubernetes.observations import Listed, Observation, Watched
from plasmacloud.verify.history import Outcome

KEY_PREFIX: Final = "lab-"
API_SERVER: Final = "apiserver"
_AGAIN_S: Final = 0.2


class KubernetesWorkload(WriteLoad):
    """All clients, and the watch."""

    def __init__(self, recorder: Recorder, plan: ScenarioPlan, observe: Callable[[Observation], None]) -> None:
        super().__init__(recorder)
        self.created: list[str] = []
        self.watched_revision = 0
        self._plan = plan
        self._observe = observe
        self._finishing = False
        self._writers: list[asyncio.Task[None]] = []

    def start(self, api: KubernetesApi, revision: int) -> None:
        """Start the clients, and a watch of the changes after ``revision``."""
        self.watched_revision = revision
        self._writers = [asyncio.create_task(self._write(api, number)) for number in range(self._plan.clients)]
        self._adopt(asyncio.create_task(self._watch(api)), *self._writers)

    async def finish(self) -> None:
        """Stop writing, and give the watch time to deliver everything that was acknowledged."""
        self._finishing = True
        await asyncio.wait(self._writers, timeout=self._plan.recovery_deadline_s)
        await self.wait(lambda: self.watched_revision >= self.newest_revision, timeout=self._plan.recovery_deadline_s)
        await self.abort()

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
        body = {"metadata": {"name": key, "labels": {"key": key}}, "data": {"value": value}}
        with self.writing(number, seq, API_SERVER, key, value) as write:
            try:
                created = await api.json(CONFIG_MAPS, body, timeout=self._plan.op_timeout_ms / 1000)
                write.succeed(int(created["metadata"]["resourceVersion"]))
                self.created.append(key)
            except AttemptFailed as failed:
                write.error, write.answered = str(failed), failed.answered  # The outcome stays unknown.
        return write.outcome is Outcome.OK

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
