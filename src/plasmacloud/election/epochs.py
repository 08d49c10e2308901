"""The two transactions that make leadership durable: raising an epoch and recording its end.

The lock holder raises the epoch in one transaction, on a different session from the one that holds the lock. The order
makes this safe: the transaction first locks the election's row and only then checks in ``pg_locks`` that the lock is
still held. If it is, any later lock holder also reaches the row later and gets a higher number.

Numbers come from the row rather than from a sequence, so a rollback leaves no gap. The timeline is the server's. Two
sessions are used because a commit can hang waiting for a missing synchronous standby and outlive its client. Such a
commit then holds the row, which cannot be changed until the standby returns anyway, but not the lock.
"""

from typing import Any

from plasmacloud.election.errors import ElectionUnavailable, EpochUncertain
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.election.postgres_errors import pooler_error

FAIR_AFTER_S = 0.03
"""How long to wait for the row lock, which guarded writes can overtake, before falling back to a table lock.

This is the ``lock_timeout`` of the session that raises epochs.
"""

_TAKE_ROW = "SELECT timeline, epoch, holder_id FROM leadership_state WHERE election = $1 FOR UPDATE"
_HOLDS = """
    SELECT
        EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = $1
                AND classid::bigint = $2 AND objid::bigint = $3 AND objsubid = 1
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())) AS holds,
        EXISTS (SELECT FROM pg_stat_activity WHERE pid = $1) AS lives,
        ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint AS timeline
"""
_RAISE = """
    WITH closed AS (
        UPDATE leader_epochs SET resigned_at = clock_timestamp(), notes = concat_ws('; ', nullif(notes, ''), $6::text)
        WHERE election = $1 AND resigned_at IS NULL
    ), opened AS (
        INSERT INTO leader_epochs (election, epoch, timeline, holder_id)
        SELECT $1, $2, $3, $4 FROM leadership_state WHERE election = $1
    ), told AS (
        SELECT pg_notify($7::text, $4::text)
    )
    UPDATE leadership_state
    SET timeline = $3, epoch = $2, holder_id = $4, lock_pid = $5, acquired_at = clock_timestamp()
    WHERE election = $1 AND EXISTS (SELECT FROM told)
"""
_CLOSE = """
    WITH told AS (
        SELECT pg_notify($6::text, '')
    ), state AS (
        UPDATE leadership_state SET holder_id = '', lock_pid = 0
        WHERE election = $1 AND epoch = $2 AND timeline = $3 AND holder_id = $4 AND EXISTS (SELECT FROM told)
        RETURNING epoch
    )
    UPDATE leader_epochs SET resigned_at = coalesce(resigned_at, clock_timestamp()), notes = $5
    WHERE election = $1 AND epoch = $2 AND timeline = $3 AND holder_id = $4 AND (SELECT count(*) FROM state) >= 0
"""
_LOOK = """
    SELECT timeline, epoch, holder_id, EXISTS (
        SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = lock_pid
        AND classid::bigint = $2 AND objid::bigint = $3 AND objsubid = 1) AS held
    FROM leadership_state WHERE election = $1
"""


def channel(election: str) -> str:
    """Return the ``LISTEN`` channel on which changes of this election are announced."""
    return f"election_{lock_key(election) % 2**64:016x}"


async def raise_epoch(connection: Any, election: str, holder_id: str, lock_pid: int, *, timeout_s: float) -> Epoch:
    """Commit the next epoch for the lock holder. ``lock_pid`` is the backend PID of the session that holds the lock.

    Raises `EpochUncertain` if the commit produced a warning and `ElectionUnavailable` if the lock was lost. Errors from
    asyncpg propagate. The caller must limit how long the commit may take.
    """
    from asyncpg.exceptions import LockNotAvailableError

    warnings: list[str] = []

    def note(_connection: Any, message: Any) -> None:
        if message.severity_en == "WARNING":
            warnings.append(str(message))

    connection.add_log_listener(note)
    try:
        try:
            epoch = await _raise_in_a_transaction(connection, election, holder_id, lock_pid)
        except LockNotAvailableError:
            epoch = await _raise_in_a_transaction(connection, election, holder_id, lock_pid, table_lock_s=timeout_s)
    finally:
        connection.remove_log_listener(note)
    if warnings:
        raise EpochUncertain(
            f"epoch {epoch} was committed on this server with a warning: {'; '.join(warnings)}",
            hint="the standby may not have it; see synchronous_standby_names and pg_stat_replication",
        )
    return epoch


async def close_epoch(connection: Any, election: str, epoch: Epoch, holder_id: str, note: str) -> None:
    """Record that the holder gave up this epoch. The election's state is left alone if a newer epoch exists.

    The state row is locked first, as in `raise_epoch`, because a different lock order could deadlock.
    """
    await connection.execute(_CLOSE, election, epoch.number, epoch.timeline, holder_id, note, channel(election))


async def read_leader(connection: Any, election: str) -> tuple[str, Epoch | None]:
    """Return the current leader (empty unless it holds the lock) and the newest epoch (None if there is none)."""
    halves = lock_halves(lock_key(election))
    row = await connection.fetchrow(_LOOK, election, halves.high, halves.low)
    if row is None or row["epoch"] == 0:
        return "", None
    return row["holder_id"] if row["held"] else "", Epoch(row["timeline"], row["epoch"])


async def _raise_in_a_transaction(
    connection: Any, election: str, holder_id: str, lock_pid: int, *, table_lock_s: float | None = None
) -> Epoch:
    """Raise the epoch in one transaction. With ``table_lock_s``, first wait that long for a table lock.

    Guarded writes take shared row locks, which do not queue behind an exclusive waiter, so a stream of writers with an
    old epoch could starve the new leader. Table locks are granted in order, so the second attempt locks the table and
    new guarded writes have to wait behind it.
    """
    async with connection.transaction(isolation="read_committed"):
        if table_lock_s is not None:
            await connection.execute(
                f"SET LOCAL lock_timeout = {round(table_lock_s * 1000)}; LOCK TABLE leadership_state IN EXCLUSIVE MODE"
            )
        row = await connection.fetchrow(_TAKE_ROW, election)
        if row is None:
            raise ElectionUnavailable(f"the election {election!r} has no row in leadership_state")
        epoch = await _next_epoch(connection, election, row["epoch"], lock_pid)
        before = row["holder_id"]
        ended = f"superseded by {holder_id}" if before != holder_id else "superseded by a later epoch of its own"
        await connection.execute(
            _RAISE, election, epoch.number, epoch.timeline, holder_id, lock_pid, ended, channel(election)
        )
    return epoch


async def warm_up(connection: Any) -> None:
    """Prepare the statements of `raise_epoch` by running them on an election that does not exist."""
    await connection.fetchrow(_TAKE_ROW, "")
    await connection.fetchrow(_HOLDS, 0, 0, 0)
    await connection.execute(_RAISE, "", 0, 0, "", 0, "", channel(""))


async def _next_epoch(connection: Any, election: str, number: int, lock_pid: int) -> Epoch:
    halves = lock_halves(lock_key(election))
    found = await connection.fetchrow(_HOLDS, lock_pid, halves.high, halves.low)
    if not found["holds"]:
        if found["lives"]:
            raise pooler_error(f"server process {lock_pid} was granted the lock and does not hold it")
        raise ElectionUnavailable("the session that held the lock has ended")
    return Epoch(found["timeline"], number + 1)
