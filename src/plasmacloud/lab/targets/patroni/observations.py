"""Continuously polls every PostgreSQL for its role, timeline and WAL position."""

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import Poller
from plasmacloud.lab.targets.patroni.workload import TIMELINE
from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.sessions import ask, open_session
from plasmacloud.verify.observations import StatusSample

_PAUSE_S = 0.1
_TIMEOUT_S = 1.0
_ASK = f"""
SELECT r,
  CASE WHEN r THEN coalesce((SELECT received_tli FROM pg_stat_wal_receiver), 0)::bigint ELSE {TIMELINE} END,
  pg_wal_lsn_diff(CASE WHEN r THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END, '0/0')::bigint,
  (SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming')
FROM pg_is_in_recovery() AS r
"""


class Primaries(Poller):
    """Keeps the newest status of each node. A primary is recorded as the leader, and its timeline as the term."""

    def __init__(self, urls: Mapping[str, str], passfile: Path, recorder: Recorder) -> None:
        super().__init__()
        self.latest: dict[str, StatusSample] = {}
        self.replicas: dict[str, int] = {}
        """The number of replicas that stream from each node."""
        self._urls = dict(urls)
        self._passfile = str(passfile)
        self._recorder = recorder

    def start(self) -> None:
        self._tasks = [
            asyncio.create_task(self._watch(name, number)) for number, name in enumerate(self._urls, start=1)
        ]

    def forget(self, name: str) -> None:
        """Discard the status of a node that is about to be killed."""
        self.latest.pop(name, None)

    def primary(self) -> StatusSample | None:
        """Return the status of the primary, or None unless there is exactly one."""
        found = [sample for sample in self.latest.values() if sample.claims_leadership]
        return found[0] if len(found) == 1 else None

    def settled(self) -> bool:
        """Return whether there is one primary and all other nodes stream from it."""
        primary = self.primary()
        everybody = len(self.latest) == len(self._urls)
        return everybody and primary is not None and self.replicas.get(primary.node) == len(self._urls) - 1

    def describe(self) -> str:
        """Return a one-line summary of every node's role."""
        parts = []
        for name in self._urls:
            sample = self.latest.get(name)
            role = "does not respond" if sample is None else "is a primary" if sample.leader else "is a replica"
            timeline = f" in timeline {sample.term}" if sample is not None else ""
            parts.append(f"{name} {role}{timeline}")
        return "; ".join(parts)

    async def _watch(self, name: str, number: int) -> None:
        session: Any = None
        quiet = False  # the last poll failed, and that was already recorded
        try:
            while True:
                sent_ns = time.monotonic_ns()
                try:
                    if session is None:
                        session = await open_session(self._urls[name], timeout=_TIMEOUT_S, passfile=self._passfile)
                    ((replica, timeline, position, streaming),) = await ask(session, _ASK, timeout=_TIMEOUT_S)
                except PostgresError as error:
                    if session is not None:
                        session.terminate()
                        session = None
                    self.latest.pop(name, None)
                    if not quiet:
                        sample = StatusSample(sent_ns, time.monotonic_ns(), name, 1, error=str(error) or "no answer")
                        self._recorder.status(sample)
                    quiet = True
                else:
                    leader = 0 if replica else number
                    at_ns = time.monotonic_ns()
                    sample = StatusSample(sent_ns, at_ns, name, 1, number, leader, timeline, position or 0)
                    self._recorder.status(sample)
                    self.latest[name], self.replicas[name] = sample, streaming
                    quiet = False
                self._changes.notify()
                await asyncio.sleep(_PAUSE_S)
        finally:
            if session is not None:
                session.terminate()
