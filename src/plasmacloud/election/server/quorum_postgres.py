"""Quorum probes for PostgreSQL, run one at a time on a dedicated session, each with a deadline.

A probe reads the state of the server and its replicas, and then commits a real write: this server's heartbeat row. A
write that needs a missing synchronous replica waits forever, even after its client has died. A late probe is therefore
abandoned with its session. The socket is closed without waiting, and the next session terminates the orphaned backend
process, so there is never more than one.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from plasmacloud.base.logging import get_logger
from plasmacloud.election.errors import ElectionError, NoAnswer, NotPrimary, ReadOnly
from plasmacloud.election.participants import (
    BEAT_SQL,
    STOPPED,
    ServerIncarnation,
    ensure_participant_schema,
    list_contenders,
    read_pause,
)
from plasmacloud.election.postgres_connect import connect
from plasmacloud.election.schema import ensure_schema
from plasmacloud.election.server.quorum import Observation, Replica
from plasmacloud.election.server.quorum_monitor import QuorumMonitor, QuorumMonitorConfig

_READ_SQL = """
SELECT pg_is_in_recovery() AS in_recovery,
       current_setting('transaction_read_only') = 'on' AS read_only,
       CASE WHEN pg_is_in_recovery() THEN 0
            ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint END AS timeline
"""
_REPLICAS_SQL = """
SELECT coalesce(nullif(application_name, ''), client_addr::text, pid::text) AS name,
       coalesce(state, '') AS state,
       coalesce(sync_state, '') AS sync_state,
       greatest(pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn), 0)::bigint AS lag_bytes,
       (extract(epoch FROM replay_lag) * 1000)::float8 AS lag_ms,
       state IS NULL AS hidden,
       (state = 'streaming' AND replay_lsn IS NULL) IS NOT TRUE AND NOT EXISTS (
           SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical') AS replica,
       current_setting('synchronous_standby_names') AS names
FROM pg_stat_replication
WHERE state IS DISTINCT FROM 'backup' AND application_name IS DISTINCT FROM 'pg_basebackup'
ORDER BY 1
"""
"""SQL that lists all receivers of the server's WAL.

``replica`` is false for receivers that cannot be promoted: logical subscribers, and archivers such as ``pg_receivewal``
that replay nothing. A commit may nevertheless wait for them.
"""
_HOW_MANY = re.compile(r"\s*(?:FIRST\s+|ANY\s+)?(\d+)\s*\(", re.IGNORECASE)
_END_SQL = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = $1 AND backend_start = $2"
_RECORD_SQL = """
INSERT INTO quorum_transitions (at, election, node_id, from_health, to_health, reason) SELECT $1, $2, $3, $4, $5, $6
WHERE NOT EXISTS (SELECT FROM quorum_transitions WHERE at = $1 AND election = $2 AND node_id = $3 AND to_health = $5)
"""
"""SQL that stores a transition once, although it is repeated if the commit's acknowledgement is lost."""
_READ_ONLY = "the server is read-only: default_transaction_read_only is on"
_SESSION_ENDED = ("57P01", "57P02", "57P05", "08000", "08003", "08006")

log = get_logger("election")


class PostgresMonitor(QuorumMonitor):
    """A `QuorumMonitor` for PostgreSQL."""

    def __init__(self, config: QuorumMonitorConfig, **listeners: Any) -> None:
        super().__init__(config, **listeners)
        self._connection: Any = None
        self._backend: tuple[int, datetime] | None = None  # PID and start time of the session's server process
        self._abandoned: tuple[int, datetime] | None = None  # the same for an abandoned session

    async def observe(self, sent_s: float) -> Observation:
        """Probe the server. If the session broke since the last probe, retry once on a new one."""
        if self._connection is not None:
            seen = await self._look(sent_s)
            if seen is not None:
                return seen
        seen = await self._look(sent_s)
        return seen or self._refused(sent_s, "the session was ended by the server")

    async def _look(self, sent_s: float) -> Observation | None:
        """Make one probe attempt. Return None if the session broke."""
        import asyncpg

        replicas: tuple[Replica, ...] | None = None
        hidden, certain = False, None
        config = self.config
        try:
            async with asyncio.timeout(config.connect_timeout_s):
                await self._connect()
            async with asyncio.timeout(config.timeout_s):
                row = await self._connection.fetchrow(_READ_SQL)
                if row["in_recovery"]:
                    return self._refused(sent_s, "the server is a standby and does not accept writes", readable=True)
                if row["read_only"]:
                    return self._refused(sent_s, _READ_ONLY, readable=True)
                replicas, hidden, certain = await self._read_replicas()
                began_s = time.monotonic()
                await self._beat(self.role())
                write_ms = (time.monotonic() - began_s) * 1000
        except TimeoutError:
            self._abandon()
            what = "no answer" if replicas is None else "a write was not committed"
            return Observation(
                sent_s,
                silence=f"{what} within {config.timeout_s:g} s",
                readable=replicas is not None,
                replicas=replicas or (),
                replicas_hidden=hidden,
                read=replicas is not None,
            )
        except NotPrimary:
            return self._refused(sent_s, "the server is a standby and does not accept writes", readable=True)
        except NoAnswer as error:
            return Observation(sent_s, silence=str(error))
        except ElectionError as error:
            return self._refused(sent_s, str(error), readable=isinstance(error, ReadOnly))
        except asyncpg.ReadOnlySQLTransactionError:  # the setting changed between the read and the write
            return self._refused(sent_s, _READ_ONLY, readable=True)
        except asyncpg.PostgresError as error:
            if error.sqlstate in _SESSION_ENDED:
                self._abandon()
                return None
            return self._refused(sent_s, f"{error} ({error.sqlstate})", readable=error.sqlstate[:2] in ("25", "53"))
        except OSError as error:
            if not isinstance(error, ConnectionResetError | BrokenPipeError):
                return self._refused(sent_s, _words(error))
            self._abandon()
            return None
        except Exception as error:  # noqa: BLE001 - asyncpg raises many things when a session ends within a call
            log.debug("quorum probe failed", why=repr(error))
            self._abandon()
            return None
        return Observation(
            sent_s,
            readable=True,
            write_ms=write_ms,
            timeline=row["timeline"],
            replicas=replicas,
            replicas_hidden=hidden,
            certain_replicas=certain,
            read=True,
        )

    async def _read_replicas(self) -> tuple[tuple[Replica, ...], bool, int]:
        """Return the replicas, whether their status is hidden from this role, and how many have every commit."""
        rows = await self._connection.fetch(_REPLICAS_SQL)
        replicas = tuple(Replica(*list(row.values())[:5]) for row in rows if row["replica"])
        others = tuple(Replica(*list(row.values())[:5]) for row in rows if not row["replica"])
        certain = count_certain(rows[0]["names"] if rows else "", replicas, others)
        return replicas, any(row["hidden"] for row in rows), certain

    async def deregister(self) -> None:
        """Mark this server as stopped in its row, on a best-effort basis."""
        if self.presence.twin is not None:
            return  # a running server with the same ID shares the row
        with contextlib.suppress(Exception):
            async with asyncio.timeout(self.config.timeout_s):
                await self._connect()
                await self._beat(STOPPED)
                await self._connection.close()

    def close(self) -> None:
        self._abandon()

    def _refused(self, sent_s: float, why: str, *, readable: bool = False) -> Observation:
        self._abandon()
        return Observation(sent_s, refusal=why, readable=readable)

    async def _connect(self) -> None:
        if self._connection is not None and not self._connection.is_closed():
            return
        config = self.config
        connection = await connect(
            config.backend,
            name=f"plasma-quorum {config.election} {config.node_id}"[:63],
            timeout_s=config.connect_timeout_s,
            settings={
                "statement_timeout": f"{round(config.timeout_s * 1000)}ms",
                "idle_session_timeout": f"{round(max(10.0, 4 * config.interval_s))}s",
            },
        )
        self._connection = connection
        self._backend = (
            connection.get_server_pid(),
            await connection.fetchval("SELECT backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid()"),
        )
        if self._abandoned is not None:
            await connection.execute(_END_SQL, *self._abandoned)
            self._abandoned = None
        if not await connection.fetchval("SELECT pg_is_in_recovery()"):
            await ensure_schema(connection, config.election)
            await ensure_participant_schema(connection)

    def _abandon(self) -> None:
        """Close the session without waiting, and remember its backend process, which may be left running."""
        if self._connection is None:
            return
        self._connection.terminate()
        self._connection = None
        self._abandoned, self._backend = self._backend or self._abandoned, None

    async def _beat(self, role: str) -> None:
        config, epoch = self.config, self._leadership().epoch
        shown = str(epoch) if epoch is not None else ""
        own = self.presence
        row = await self._connection.fetchrow(
            BEAT_SQL, config.election, config.node_id, config.advertise, role, shown, own.instance, own.joined
        )
        before = ServerIncarnation(row["instance"], row["url"], row["joined"]) if row["instance"] is not None else None
        own.wrote(before, joined=row["own"])

    async def sync_records(self) -> None:
        """Read the participants and the hold, and write the pending transitions."""
        if self._connection is None:
            return
        try:
            async with asyncio.timeout(self.config.timeout_s):
                self.participants = await list_contenders(self._connection, self.config.election)
                self.pause = await read_pause(self._connection, self.config.election)
                while self._unwritten:
                    each = self._unwritten[0]
                    await self._connection.execute(
                        _RECORD_SQL,
                        each.at,
                        self.config.election,
                        self.config.node_id,
                        each.before.value,
                        each.after.value,
                        each.reason,
                    )
                    if self._unwritten and self._unwritten[0] is each:
                        self._unwritten.popleft()
        except Exception as error:  # noqa: BLE001 - the next probe classifies the failure
            log.debug("quorum bookkeeping failed", why=_words(error))
            self._abandon()


def count_certain(names: str, replicas: Sequence[Replica], others: Sequence[Replica]) -> int:
    """Return how many replicas are guaranteed to have each commit, whichever standbys confirmed it.

    ``names`` is ``synchronous_standby_names``. ``others`` are WAL receivers that can confirm a commit but are not
    replicas.
    """
    ordered = sum(replica.synchronous and replica.sync_state == "sync" for replica in replicas)
    any_of = sum(replica.synchronous and replica.sync_state == "quorum" for replica in replicas)
    instead = sum(other.synchronous and other.sync_state == "quorum" for other in others)
    found = _HOW_MANY.match(names)
    return ordered + max(0, min(any_of, (int(found[1]) if found else 1) - instead))


def _words(error: BaseException) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return str(error) or type(error).__name__
