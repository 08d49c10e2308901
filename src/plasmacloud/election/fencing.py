"""Fencing for PostgreSQL writes: a transaction commits only if its epoch is still current.

::

    async with guarded(connection, epoch, election="scheduler"):
        await connection.execute("UPDATE jobs SET …")

The transaction first reads the election's row ``FOR SHARE``. That lock lasts until the transaction ends, and raising
the epoch needs an exclusive lock on the row. So either the new epoch already exists and the write is rejected, or the
new epoch waits until the write has committed. Comparing first and writing afterwards is not safe, even within one
``INSERT … SELECT … WHERE epoch = …``, because nothing prevents the epoch from being raised in between.

A transaction that holds the row delays the next leader, so keep guarded transactions short. If the client stalls, the
server ends the transaction after ``limit_s`` in total (``transaction_timeout``, PostgreSQL 17 and later), or after
``limit_s`` without a statement (all versions). Before version 17, a running statement ends when the server
notices that its client is dead or unreachable, or with ``limit_statements`` after ``limit_s``.

With another driver, run `FENCE_SQL` first in the transaction and roll back unless it returns a row. With psycopg::

    with connection.transaction():
        if connection.execute(FENCE_SQL, {"election": "scheduler", "timeline": 1, "epoch": 7}).fetchone() is None:
            raise RuntimeError("no longer the leader")
        connection.execute("UPDATE jobs SET …")
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.leadership import Epoch

FENCE_SQL = (
    "SELECT epoch FROM leadership_state "
    "WHERE election = %(election)s AND timeline = %(timeline)s AND epoch = %(epoch)s FOR SHARE"
)
"""The fencing query, for drivers with psycopg-style named parameters.

If it returns a row, the epoch is current and stays current until the transaction ends. Otherwise the epoch is stale.
"""

_LOCK_ROW = "SELECT timeline, epoch FROM leadership_state WHERE election = $1 FOR SHARE"
_MAX_KEEPALIVE_IDLE_S = 7200
DEFAULT_LIMIT_S = 1.0
TRANSACTION_TIMEOUT_MAJOR = 17


async def assert_epoch(connection: Any, epoch: Epoch, *, election: str) -> None:
    """Check that the epoch is current, and keep it current until the transaction ends.

    ``connection`` is an asyncpg connection inside a READ COMMITTED transaction (the default isolation level). If the
    epoch is not current, this raises `StaleEpoch` and the caller must roll back. Errors from asyncpg propagate.
    """
    assert connection.is_in_transaction(), "assert_epoch must be called inside a transaction"
    row = await connection.fetchrow(_LOCK_ROW, election)
    current = Epoch(row["timeline"], row["epoch"]) if row is not None else None
    if current != epoch:
        raise StaleEpoch(election, epoch, current)


@asynccontextmanager
async def guarded(
    connection: Any, epoch: Epoch, *, election: str, limit_s: float = DEFAULT_LIMIT_S, limit_statements: bool = False
) -> AsyncIterator[None]:
    """Open a transaction that commits only if ``epoch`` is current. Leaving the block commits; raising rolls back.

    After ``limit_s`` seconds the server aborts the transaction and ends the session. A stale epoch raises `StaleEpoch`
    before the block is entered. Errors from asyncpg propagate; after an error during the commit, the outcome is
    unknown.

    PostgreSQL 14 to 16 apply the limit only to idle time and lock waits. ``limit_statements`` applies it to each
    statement too, so that the statement of a frozen client cannot delay the next leader.
    """
    limit_ms = max(1, round(limit_s * 1000))
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_limits(limit_ms, connection.get_server_version().major, limit_statements))
        await assert_epoch(connection, epoch, election=election)
        yield


def _limits(limit_ms: int, major: int, limit_statements: bool) -> str:
    """Return the SQL that sets the transaction's timeouts.

    ``transaction_timeout`` is reset to zero first, because a new value does not restart an inherited timer that is
    already running.
    """
    limits = f"SET LOCAL idle_in_transaction_session_timeout = {limit_ms}; SET LOCAL lock_timeout = {limit_ms}"
    if major < TRANSACTION_TIMEOUT_MAJOR:
        # A killed client closes its socket; a machine that is off or cut off fails the keepalives.
        settings = {
            "client_connection_check_interval": 250,
            "tcp_keepalives_idle": min(-(-limit_ms // 1000), _MAX_KEEPALIVE_IDLE_S),
            "tcp_keepalives_interval": 1,
            "tcp_keepalives_count": 2,
        } | ({"statement_timeout": limit_ms} if limit_statements else {})
        return "; ".join([limits, *(f"SET LOCAL {name} = {value}" for name, value in settings.items())])
    return f"{limits}; SET LOCAL transaction_timeout = 0; SET LOCAL transaction_timeout = {limit_ms}"
