"""Contenders: a few clients that concurrently read, write and compare-and-set a small set of shared keys.

They run alongside the writers of unique keys (`plasmacloud.lab.engine.workload`), on the same nodes and with the same
timeout, and add little load. Their operations are recorded in a separate file and checked for linearizability.
"""

import asyncio
import random
import time
from collections.abc import Callable, Sequence

from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.connection import Connection
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome, KeyState, NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.registers import Kind, RegisterOp

REGISTER_PREFIX = "lab-register/"
"""Outside the prefix of the unique keys, because those are read back and counted individually."""
KEYS = 2
CONTENDERS = 8
PERIOD_S = 0.125
"""Interval between the operations of one contender: 64 operations per second in total, on two keys."""
READ_SHARE = 0.5
WRITE_SHARE = 0.2

Record = Callable[[RegisterOp], None]


class Contenders:
    """All contenders of one scenario. They share ``gate`` and ``trial`` with their workload."""

    def __init__(self, cluster: Cluster, plan: ScenarioPlan, record: Record, gate: asyncio.Event) -> None:
        self.trial = 0
        self.record = record
        self.gate = gate
        self.stopping = False
        self.timeout_s = plan.op_timeout_ms / 1000
        self.numbered = plan.traits.numbered
        self._contenders = [
            _Contender(self, cluster, number, random.Random(f"{plan.seed}/{plan.scenario}/contender/{number}"))
            for number in range(CONTENDERS if plan.traits.linearizable else 0)
        ]
        self.tasks: list[asyncio.Task[None]] = []

    def route(self, nodes: Sequence[str]) -> None:
        """Distribute the contenders over these nodes only."""
        for contender in self._contenders:
            contender.route(nodes)

    def start(self) -> list[asyncio.Task[None]]:
        """Start the contenders, and return their tasks so that the caller can detect failures."""
        self.tasks = [asyncio.create_task(contender.run()) for contender in self._contenders]
        return self.tasks


class _Contender:
    """A sequential client. It compares against the last value it saw, so that its conditions often hold."""

    def __init__(self, all_: Contenders, cluster: Cluster, number: int, rng: random.Random) -> None:
        self.number = number
        self._all = all_
        self._cluster = cluster
        self._rng = rng
        self._nodes: list[str] = []
        self._at = 0
        self._seq = 0
        self._apis: dict[str, NodeApi] = {}
        self._connections: dict[str, Connection] = {}  # for targets without revisions
        self._seen: dict[str, KeyState] = {}

    def route(self, nodes: Sequence[str]) -> None:
        assert nodes
        self._nodes = list(nodes)
        self._at = self.number

    async def run(self) -> None:
        """Issue operations one at a time until stopped."""
        shared = self._all
        loop = asyncio.get_running_loop()
        due = loop.time() + PERIOD_S * self.number / CONTENDERS
        try:
            while True:
                await asyncio.sleep(max(0.0, due - loop.time()))
                await shared.gate.wait()
                if shared.stopping:
                    return
                await self._attempt()
                due = max(due + PERIOD_S, loop.time())
        finally:
            await asyncio.gather(*(api.close() for api in (*self._apis.values(), *self._connections.values())))

    async def _attempt(self) -> None:
        self._seq += 1
        node = self._nodes[self._at % len(self._nodes)]
        key = f"{REGISTER_PREFIX}{self._rng.randrange(KEYS)}"
        kind = self._draw()
        value = None if kind is Kind.READ else f"{self.number}.{self._seq}"
        guess = self._seen.get(key, KeyState())
        trial = self._all.trial
        outcome, problem, answered = Outcome.INFO, "cancelled", False
        executed, revision, seen = False, 0, KeyState()
        invoke_ns = time.monotonic_ns()
        try:
            executed, revision, seen = await self._call(node, key, kind, value or "", guess)
            outcome, problem, answered = Outcome.OK, "", True
            self._seen[key] = KeyState(value, revision) if executed else seen
        except AttemptFailed as error:
            unknown = error.known is AttemptOutcome.UNKNOWN and kind is not Kind.READ
            outcome = Outcome.INFO if unknown else Outcome.FAIL
            problem, answered = str(error), error.answered
            self._at += 1
        finally:
            self._all.record(
                RegisterOp(
                    trial=trial,
                    client=self.number,
                    seq=self._seq,
                    node=node,
                    key=key,
                    kind=kind,
                    invoke_ns=invoke_ns,
                    return_ns=time.monotonic_ns(),
                    outcome=outcome,
                    value=value,
                    expected=guess.value if kind is Kind.CAS else None,
                    expected_revision=guess.revision if kind is Kind.WRITE_AT else 0,
                    executed=executed,
                    revision=revision,
                    seen=seen.value,
                    seen_revision=seen.revision,
                    error=problem,
                    answered=answered,
                )
            )

    def _draw(self) -> Kind:
        share = self._rng.random()
        if share < READ_SHARE:
            return Kind.READ
        if share < READ_SHARE + WRITE_SHARE or not self._all.numbered:
            return Kind.WRITE
        return self._rng.choice((Kind.CAS, Kind.WRITE_AT))

    async def _call(self, node: str, key: str, kind: Kind, value: str, guess: KeyState) -> tuple[bool, int, KeyState]:
        """Execute one operation. Return whether it wrote, the revision of the write, and otherwise the value seen."""
        if not self._all.numbered:
            return await self._call_plainly(node, key, kind, value)
        if node not in self._apis:
            address = self._cluster[node].spec.client
            self._apis[node] = NodeApi(address.host, address.port)
        api, timeout = self._apis[node], self._all.timeout_s
        match kind:
            case Kind.READ:
                return False, 0, await api.read_state(key, timeout=timeout)
            case Kind.WRITE:
                return True, await api.put(key, value, timeout=timeout), KeyState()
            case Kind.CAS if guess.value is not None:
                return await api.put_if_value(key, guess.value, value, timeout=timeout)
            case _:
                # Without an expected value, the compare-and-set expects the key to be absent.
                revision = guess.revision if guess.value is not None else 0
                return await api.put_if_revision(key, revision, value, timeout=timeout)

    async def _call_plainly(self, node: str, key: str, kind: Kind, value: str) -> tuple[bool, int, KeyState]:
        """Like `_call`, for a target that has no revisions and therefore no compare-and-set."""
        if node not in self._connections:
            self._connections[node] = self._cluster.connect(node)
        connection, timeout = self._connections[node], self._all.timeout_s
        if kind is Kind.WRITE:
            return True, await connection.put(key, value, timeout=timeout), KeyState()
        revision, seen = await connection.read(key, timeout=timeout)
        return False, 0, KeyState(seen, revision)
