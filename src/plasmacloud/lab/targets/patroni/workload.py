"""The row workload: independent sequential clients that insert rows and record each outcome.

Like a program with a multi-host connection string, a client finds the primary by trying the hosts in turn.

A row's revision combines its PostgreSQL timeline and its transaction ID. Both increase, so the revision orders writes
across promotions and identifies the primary that wrote the row.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import asyncpg

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.sessions import SESSION_FAILURES, open_session
from plasmacloud.verify.history import Op, Outcome

KEY_PREFIX = "lab/"
TIMELINE = "('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint"
TIMELINE_SHIFT = 40
CREATE = "CREATE TABLE lab_rows (key text PRIMARY KEY, value text NOT NULL, revision bigint NOT NULL)"
READ = "SELECT key, value, revision FROM lab_rows ORDER BY key"
_CONNECT_S = 10.0
"""The connect timeout. It is long because each session costs the server a process, and early retries add load."""
_INSERT = (
    f"INSERT INTO lab_rows SELECT $1, $2, ({TIMELINE} << {TIMELINE_SHIFT}) + pg_current_xact_id()::text::bigint "
    "RETURNING revision"
)


class RowWriters:
    """All clients, and the counters that the steps wait on. ``urls`` maps node names to database URLs."""

    def __init__(self, urls: Mapping[str, str], passfile: Path, recorder: Recorder, plan: ScenarioPlan) -> None:
        self.trial = 0
        self.acknowledged = 0
        self.newest_invoke_acknowledged_ns = 0
        self._urls = dict(urls)
        self._passfile = str(passfile)
        self._recorder = recorder
        self._timeout_s = plan.op_timeout_ms / 1000
        self._clients = plan.clients
        self._period_s = plan.clients / plan.rate_per_s
        self._seed = plan.seed
        self._stopping = False
        self._under_way: Counter[int] = Counter()
        self._changes = ChangeSignal()
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run(number)) for number in range(self._clients)]

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every write. Returns False on timeout.

        A client's exception is a bug in the lab and is re-raised.
        """

        def holds() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return condition()

        return await self._changes.until(holds, timeout=timeout)

    async def begin_trial(self, trial: int) -> None:
        """Attribute new writes to ``trial``, and wait until no write of an earlier trial is in flight."""
        self.trial = trial
        await self.wait(lambda: self._under_way.total() == self._under_way[trial], timeout=30.0)

    async def stop(self) -> None:
        """Wait for in-flight writes, then stop."""
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def abort(self) -> None:
        """Stop immediately. In-flight writes are recorded with an unknown outcome."""
        await cancel_all(*self._tasks)

    async def _run(self, number: int) -> None:
        """Run one client, which inserts one row per period at the node that accepted its last row."""
        rng = random.Random(f"{self._seed}/rows/{number}")
        loop = asyncio.get_running_loop()
        due = loop.time() + self._period_s * number / self._clients
        names, at, seq = list(self._urls), number, 0
        sessions: dict[str, Any] = {}
        try:
            while not self._stopping:
                await asyncio.sleep(max(0.0, due - loop.time()))
                seq += 1
                value = f"{number}.{seq}.{rng.getrandbits(48):012x}"
                if not await self._write(number, seq, names[at % len(names)], value, sessions):
                    at += 1
                due = max(due + self._period_s, loop.time())
        finally:
            for session in sessions.values():
                session.terminate()

    async def _write(self, client: int, seq: int, node: str, value: str, sessions: dict[str, Any]) -> bool:
        """Insert one row and return whether it was acknowledged.

        ``sessions`` holds this client's sessions by node. Sessions with replicas are kept too, because a replica may
        become the next primary.
        """
        trial, invoke_ns = self.trial, time.monotonic_ns()
        key = f"{KEY_PREFIX}{trial:04d}/{client:03d}/{seq:06d}"
        outcome, revision, problem, answered = Outcome.FAIL, 0, "cancelled while connecting", False
        self._under_way[trial] += 1
        try:
            if node not in sessions:
                sessions[node] = await open_session(self._urls[node], timeout=_CONNECT_S, passfile=self._passfile)
            outcome, problem = Outcome.INFO, "cancelled"
            revision = await sessions[node].fetchval(_INSERT, key, value, timeout=self._timeout_s)
            outcome, problem, answered = Outcome.OK, "", True
        except asyncpg.ReadOnlySQLTransactionError as error:
            outcome, problem, answered = Outcome.FAIL, str(error), True
        except (PostgresError, *SESSION_FAILURES) as error:
            problem = str(error) or type(error).__name__
        finally:
            self._finished(
                Op(
                    trial=trial,
                    client=client,
                    seq=seq,
                    node=node,
                    key=key,
                    value=value,
                    invoke_ns=invoke_ns,
                    return_ns=time.monotonic_ns(),
                    outcome=outcome,
                    revision=revision,
                    error=problem,
                    answered=answered,
                )
            )
        if node in sessions and sessions[node].is_closed():
            sessions.pop(node).terminate()
        return outcome is Outcome.OK

    def _finished(self, op: Op) -> None:
        self._under_way[op.trial] -= 1
        self._recorder.op(op)
        if op.outcome is Outcome.OK:
            self.acknowledged += 1
            self.newest_invoke_acknowledged_ns = max(self.newest_invoke_acknowledged_ns, op.invoke_ns)
        self._changes.notify()
