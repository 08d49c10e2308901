"""The administrator workload: continuously changes IAM data and records the outcome of each change.

Each change creates a uniquely named project, which must persist once it is acknowledged. A change is retried on the
next server only while it has certainly not been executed.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.write_load import WriteLoad
from plasmacloud.lab.targets.iam.servers import UNAUTHENTICATED, IdentityServers, Login, Refused
from plasmacloud.verify.history import NO_REVISION

KEY_PREFIX: Final = "lab-"
NAME: Final = "ann"


class Administrator:
    """An administrator's client, which uses any server that responds. ``login`` may be shared with other clients."""

    def __init__(self, servers: IdentityServers, login: Login, timeout_s: float) -> None:
        self.servers = servers
        self._login = login
        self._timeout_s = timeout_s

    async def ask(self, method: str, path: str, body: object = None) -> object:
        """Send a request and return the JSON response, or None if the body is empty. Raises `AttemptFailed`."""
        token = self._login.token
        if token:
            try:
                return await self._ask(method, path, body, token)
            except Refused as refused:
                if refused.status != UNAUTHENTICATED:
                    raise  # a 401 means the signing keys were replaced: renew below
        await self._login.renew(token, timeout=self._timeout_s)
        return await self._ask(method, path, body, self._login.token)

    async def _ask(self, method: str, path: str, body: object, token: str) -> object:
        answer = await self.servers.ask(method, path, body, token=token, timeout=self._timeout_s)
        return answer.json() if answer.body else None

    def close(self) -> None:
        self.servers.close()


class Administrators(WriteLoad):
    """All administrator clients. ``servers`` creates a client's connections."""

    def __init__(
        self,
        servers: Callable[[], IdentityServers],
        login: Login,
        recorder: Recorder,
        plan: ScenarioPlan,
        slowdown: int,
    ) -> None:
        super().__init__(recorder)
        timeout_s = slowdown * plan.op_timeout_ms / 1000
        self._clients = [Administrator(servers(), login, timeout_s) for _ in range(plan.clients)]
        self._period_s = plan.clients / plan.rate_per_s
        self._seed = plan.seed

    def start(self) -> None:
        self._adopt(*(asyncio.create_task(self._run(number)) for number in range(len(self._clients))))

    async def _run(self, number: int) -> None:
        client = self._clients[number]
        rng = random.Random(f"{self._seed}/changes/{number}")
        loop = asyncio.get_running_loop()
        due = loop.time() + self._period_s * number / len(self._clients)
        seq = 0
        try:
            while True:
                await asyncio.sleep(max(0.0, due - loop.time()))
                seq += 1
                await self._change(client, number, seq, f"{rng.getrandbits(48):012x}")
                due = max(due + self._period_s, loop.time())
        finally:
            client.close()

    async def _change(self, client: Administrator, number: int, seq: int, value: str) -> None:
        key = f"{KEY_PREFIX}{self.trial:03d}-{number:02d}-{seq:05d}"
        with self.writing(number, seq, "", key, value) as write:
            try:
                await client.ask("PUT", f"/v1/projects/{key}", {"description": value})
                write.succeed(NO_REVISION)
            except AttemptFailed as failed:
                write.fail(failed)
            finally:
                write.node = client.servers.asked
