"""The row workload: independent sequential clients that insert rows and record each outcome.

Like a program with a multi-host connection string, a client finds the primary by trying the hosts in turn.

A row's revision combines its PostgreSQL timeline and its transaction ID. Both increase, so the revision orders writes
across promotions and identifies the primary that wrote the row.
"""

import asyncio
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import asyncpg

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.write_load import WriteLoad
from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.sessions import SESSION_FAILURES, open_session
from plasmacloud.verify.history import Outcome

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


class RowWriters(WriteLoad):
    """All clients. ``urls`` maps node names to database URLs."""

    def __init__(self, urls: Mapping[str, str], passfile: Path, recorder: Recorder, plan: ScenarioPlan) -> None:
        super().__init__(recorder)
        self._urls = dict(urls)
        self._passfile = str(passfile)
        self._timeout_s = plan.op_timeout_ms / 1000
        self._clients = plan.clients
        self._period_s = plan.clients / plan.rate_per_s
        self._seed = plan.seed
        self._stopping = False

    def start(self) -> None:
        self._adopt(*(asyncio.create_task(self._run(number)) for number in range(self._clients)))

    async def stop(self) -> None:
        """Wait for in-flight writes, then stop."""
        self._stopping = True
        await self._drain(None)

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
        key = f"{KEY_PREFIX}{self.trial:04d}/{client:03d}/{seq:06d}"
        with self.writing(client, seq, node, key, value) as write:
            write.outcome, write.error = Outcome.FAIL, "cancelled while connecting"
            try:
                if node not in sessions:
                    sessions[node] = await open_session(self._urls[node], timeout=_CONNECT_S, passfile=self._passfile)
                write.outcome, write.error = Outcome.INFO, "cancelled"
                write.succeed(await sessions[node].fetchval(_INSERT, key, value, timeout=self._timeout_s))
            except asyncpg.ReadOnlySQLTransactionError as error:
                write.outcome, write.error, write.answered = Outcome.FAIL, str(error), True
            except (PostgresError, *SESSION_FAILURES) as error:
                write.error = str(error) or type(error).__name__
        if node in sessions and sessions[node].is_closed():
            sessions.pop(node).terminate()
        return write.outcome is Outcome.OK
