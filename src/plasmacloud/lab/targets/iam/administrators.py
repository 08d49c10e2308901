"""The administrator workload: continuously changes IAM data and records the outcome of each change.

Each change creates a uniquely named project, which must persist once it is acknowledged. A change is retried on the
next server only while it has certainly not been executed.
"""

import asyncio
import random
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.iam.servers import UNAUTHENTICATED, IdentityServers, Login, Refused
from plasmacloud.verify.history import NO_REVISION, Op, Outcome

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


class Administrators:
    """All administrator clients, and the counters that the steps wait on.

    ``servers`` creates a client's connections.
    """

    def __init__(
        self,
        servers: Callable[[], IdentityServers],
        login: Login,
        recorder: Recorder,
        plan: ScenarioPlan,
        slowdown: int,
    ) -> None:
        self.trial = 0
        self.acknowledged = 0
        self.newest_invoke_acknowledged_ns = 0
        timeout_s = slowdown * plan.op_timeout_ms / 1000
        self._clients = [Administrator(servers(), login, timeout_s) for _ in range(plan.clients)]
        self._recorder = recorder
        self._period_s = plan.clients / plan.rate_per_s
        self._seed = plan.seed
        self._changes = ChangeSignal()
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run(number)) for number in range(len(self._clients))]

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every change. Re-raises a crashed client's exception."""

        def holds() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return condition()

        return await self._changes.until(holds, timeout=timeout)

    async def stop(self) -> None:
        """Stop immediately. In-flight changes are recorded with an unknown outcome."""
        await cancel_all(*self._tasks)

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
        trial, invoke_ns = self.trial, time.monotonic_ns()
        key = f"{KEY_PREFIX}{trial:03d}-{number:02d}-{seq:05d}"
        outcome, problem, answered = Outcome.INFO, "cancelled", False
        try:
            await client.ask("PUT", f"/v1/projects/{key}", {"description": value})
            outcome, problem, answered = Outcome.OK, "", True
        except AttemptFailed as failed:
            outcome, problem, answered = outcome_of(failed), str(failed), failed.answered
        finally:
            self._finished(
                Op(
                    trial=trial,
                    client=number,
                    seq=seq,
                    node=client.servers.asked,
                    key=key,
                    value=value,
                    invoke_ns=invoke_ns,
                    return_ns=time.monotonic_ns(),
                    outcome=outcome,
                    revision=NO_REVISION if outcome is Outcome.OK else 0,
                    error=problem,
                    answered=answered,
                )
            )

    def _finished(self, op: Op) -> None:
        self._recorder.op(op)
        if op.outcome is Outcome.OK:
            self.acknowledged += 1
            self.newest_invoke_acknowledged_ns = max(self.newest_invoke_acknowledged_ns, op.invoke_ns)
        self._changes.notify()


def outcome_of(failed: AttemptFailed) -> Outcome:
    """Return the outcome of a failed change: FAIL if it was certainly not executed, otherwise INFO."""
    return Outcome.FAIL if failed.known is AttemptOutcome.NOT_EXECUTED else Outcome.INFO
