"""Candidates that run as processes, and the check of their fenced writes."""

import sys
from pathlib import Path

import msgspec
from contest import STEADY, new_election, until_fetched, url_of

from plasmacloud.base.process import ManagedProcess
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.election.timers import Timers
from plasmacloud.postgres import PostgresServer

SCRIPT = Path(__file__).with_name("candidate_process.py")


class CandidateProcesses:
    """Candidate processes of one election."""

    def __init__(self, server: PostgresServer, directory: Path) -> None:
        self.server = server
        self.election = new_election()
        self._directory = directory
        self._processes: list[ManagedProcess] = []

    def start(self, node_id: str, timers: Timers = STEADY) -> ManagedProcess:
        argv = [
            sys.executable,
            str(SCRIPT),
            url_of(self.server),
            self.election,
            node_id,
            msgspec.json.encode(timers).decode(),
        ]
        process = ManagedProcess(node_id, argv, log_path=self._directory / f"{node_id}.log")
        process.start()
        self._processes.append(process)
        return process

    async def led_by(self, node_id: str) -> int:
        """Wait until that node has written; returns its epoch's number."""
        rows = await until_fetched(
            self.server,
            "SELECT epoch FROM ledger WHERE election = $1 AND node = $2 ORDER BY id DESC LIMIT 1",
            self.election,
            node_id,
            what=f"{node_id} writes",
        )
        return int(rows[0][0])

    async def waits(self, node_id: str) -> int:
        """Wait until that node is in the queue for the lock; returns its server process."""
        halves = lock_halves(lock_key(self.election))
        rows = await until_fetched(
            self.server,
            "SELECT l.pid FROM pg_locks l JOIN pg_stat_activity a USING (pid) WHERE l.locktype = 'advisory' "
            "AND NOT l.granted AND l.classid::bigint = $1 AND l.objid::bigint = $2 AND a.application_name LIKE $3",
            halves.high,
            halves.low,
            f"% {node_id}",
            what=f"{node_id} waits",
        )
        return int(rows[0][0])

    async def is_gone(self, pid: int, *, what: str) -> None:
        await until_fetched(
            self.server, "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $1)", pid, what=what
        )

    async def check_ledger(self) -> None:
        """Assert that no write follows one of a newer epoch, and that each epoch has a single writer."""
        rows = await self.server.fetch("SELECT epoch, node FROM ledger WHERE election = $1 ORDER BY id", self.election)
        epochs = [row[0] for row in rows]
        assert epochs == sorted(epochs)
        assert len({row[0] for row in rows}) == len(set(rows))
        numbers = await self.server.fetch(
            "SELECT epoch FROM leader_epochs WHERE election = $1 ORDER BY epoch", self.election
        )
        assert [row[0] for row in numbers] == list(range(1, len(numbers) + 1)), "epochs have a gap"

    def end(self) -> None:
        for process in self._processes:
            process.kill()
