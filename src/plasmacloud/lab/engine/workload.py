"""The workload: concurrent clients that write keys and record the outcome of every write.

Each client writes unique keys sequentially at a fixed rate. It uses one node until an attempt fails, and then moves to
the next. A failed write is not retried, because its key would no longer be unique. Only if a scenario sets
`Workload.retry_for_s` are writes made idempotent and retried. The load is bounded in rate, in time (the caller stops
it) and in number of operations.

If only the leader accepts writes and the other nodes do not report the leader, a write that was definitely not executed
is sent to the next node immediately. In that mode each client starts every write at its own home node: if all clients
stayed with the leader, they would all block on a frozen leader and none would find its successor.

There are many clients, and their turns are spread evenly over a period that is at least the write timeout. A client
that times out therefore still takes its next turn on time, and a new attempt starts every period / clients regardless
of the system's state. This interval is the resolution of every measured outage. A few fast clients would all block on
the same timeout, and the lab would only measure that timeout.

A few contenders (`plasmacloud.lab.engine.contention`) also operate on shared keys. They start, pause and stop with the
workload but are not included in its counters.
"""

import asyncio
import random
import time
from collections.abc import Sequence

from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.connection import Connection
from plasmacloud.lab.engine.contention import Contenders
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.write_load import WriteLoad
from plasmacloud.verify.history import Outcome

KEY_PREFIX = "lab/"
MAX_OPS = 2_000_000
RETRY_PAUSE_S = 0.01


def trial_prefix(trial: int) -> str:
    return f"{KEY_PREFIX}{trial:04d}/"


class Client:
    """One sequential writer."""

    def __init__(self, workload: "Workload", number: int, rng: random.Random) -> None:
        self.number = number
        self.allowed: list[str] = []
        self._workload = workload
        self._rng = rng
        self._apis: dict[str, Connection] = {}
        self._at = self._home = 0
        self._seq = 0

    def route(self, nodes: Sequence[str], first: int) -> None:
        """Write to these nodes only, beginning with the one at position ``first``."""
        assert nodes
        self.allowed = list(nodes)
        self._at = self._home = first % len(self.allowed)

    async def run(self) -> None:
        """Write until cancelled between two operations, or until the workload says stop."""
        workload = self._workload
        loop = asyncio.get_running_loop()
        due = loop.time() + workload.period_s * self.number / workload.clients
        try:
            while not workload.finishing():
                await asyncio.sleep(max(0.0, due - loop.time()))
                await workload.gate.wait()
                if workload.finishing():
                    return
                await self._write()
                due = max(due + workload.period_s, loop.time())
        finally:
            await asyncio.gather(*(api.close() for api in self._apis.values()))

    async def _write(self) -> None:
        workload = self._workload
        if workload.nodes_tried > 1:
            self._at = self._home
        self._seq += 1
        key = f"{trial_prefix(workload.trial)}{self.number:03d}/{self._seq:06d}"
        value = f"{self.number}.{self._seq}.{self._rng.getrandbits(48):012x}"
        give_up_ns = time.monotonic_ns() + int(workload.retry_for_s * 1e9)
        attempts, unsure = 0, False
        with workload.writing(self.number, self._seq, self._next_node(), key, value) as write:
            while write.outcome is not Outcome.OK:
                refused = 0 < attempts < workload.nodes_tried and write.outcome is Outcome.FAIL
                if attempts and not refused:
                    if time.monotonic_ns() >= give_up_ns:
                        break
                    await asyncio.sleep(RETRY_PAUSE_S)
                write.attempts = attempts = attempts + 1
                write.node = node = self._next_node()
                write.outcome, write.error, write.answered = Outcome.INFO, "cancelled", False
                try:
                    write.succeed(await self._put(node, key, value))
                except AttemptFailed as error:
                    write.fail(error)
                    unsure |= error.known is AttemptOutcome.UNKNOWN
                    write.outcome = Outcome.INFO if unsure else Outcome.FAIL
                    if node in self.allowed:
                        self._at = self.allowed.index(node) + 1

    def _next_node(self) -> str:
        return self.allowed[self._at % len(self.allowed)]

    async def _put(self, node: str, key: str, value: str) -> int:
        api, timeout = self._api(node), self._workload.op_timeout_s
        if self._workload.retry_for_s:
            return await api.put_once(key, value, timeout=timeout)
        return await api.put(key, value, timeout=timeout)

    def _api(self, node: str) -> Connection:
        if node not in self._apis:
            self._apis[node] = self._workload.cluster.connect(node)
        return self._apis[node]


class Workload(WriteLoad):
    """All clients of a scenario."""

    def __init__(self, cluster: Cluster, recorder: Recorder, plan: ScenarioPlan) -> None:
        super().__init__(recorder)
        self.cluster = cluster
        self.stopping = False
        self.op_timeout_s = plan.op_timeout_ms / 1000
        self.clients = plan.clients
        self.period_s = plan.clients / plan.rate_per_s
        self.nodes_tried = 1 if plan.traits.numbered else plan.nodes
        self.gate = asyncio.Event()
        self.retry_for_s = 0.0  # if positive, writes are idempotent and are retried for this long
        self._clients = [
            Client(self, number, random.Random(f"{plan.seed}/{plan.scenario}/{number}"))
            for number in range(plan.clients)
        ]
        self._contenders = Contenders(cluster, plan, recorder.register, self.gate)
        self.route(cluster.names)

    def finishing(self) -> bool:
        """Return whether the clients should stop, because they were asked to or reached `MAX_OPS`."""
        return self.stopping or self.acknowledged + self.unknown + self.refused >= MAX_OPS

    def route(self, nodes: Sequence[str]) -> None:
        """Distribute the clients evenly over these nodes only."""
        for client in self._clients:
            client.route(nodes, client.number)
        self._contenders.route(nodes)

    def start(self) -> None:
        self.gate.set()
        self._adopt(*(asyncio.create_task(client.run()) for client in self._clients), *self._contenders.start())

    def pause(self) -> None:
        """Stop issuing writes. Operations in flight still finish."""
        self.gate.clear()

    def resume(self) -> None:
        self.gate.set()

    async def begin_trial(self, trial: int) -> None:
        self._contenders.trial = trial
        await super().begin_trial(trial)

    async def stop(self) -> None:
        """Let the operations in flight finish, then stop the clients."""
        self.stopping = self._contenders.stopping = True
        self.gate.set()
        await self._drain(self.op_timeout_s + 5.0)

    async def abort(self) -> None:
        self.stopping = self._contenders.stopping = True
        await super().abort()
