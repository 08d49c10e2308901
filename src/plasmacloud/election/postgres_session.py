"""A candidate's two PostgreSQL sessions: one that only holds the lock, and one for everything else.

The server enforces timeouts on the lock session. It ends the session after ``session_timeout`` without a request
(``idle_session_timeout``, which catches a frozen process whose kernel still answers). A waiter leaves the lock queue
after ``lock_timeout``, and a waiter whose process died is removed (``client_connection_check_interval``). The state
session raises the epoch and watches who leads.

Queries are never cancelled or given a client-side timeout here. The driver cancels by opening a second connection and
waiting for it, which is slow during a partition and would delay the leader's step-down. Instead, the caller drops the
connection when its deadline passes, and the query fails.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from plasmacloud.base.logging import get_logger
from plasmacloud.election.candidate import Listener, ObservedLeader
from plasmacloud.election.epochs import FAIR_AFTER_S, channel, close_epoch, raise_epoch, read_leader, warm_up
from plasmacloud.election.errors import ElectionError, ElectionUnavailable
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.election.postgres_connect import connect
from plasmacloud.election.postgres_errors import describe_url, diagnose, pooler_error
from plasmacloud.election.schema import ensure_schema
from plasmacloud.election.session_names import session_name
from plasmacloud.election.timers import Timers

T = TypeVar("T")
_CONNECTING = 0.9  # fraction of the timeout for connecting; the rest leaves time to report the error
_WHO = "SELECT pg_backend_pid() AS pid, current_setting('plasmacloud.session', true) AS mark"
_WAIT = """
SELECT CASE WHEN leadership_wait($1) THEN true ELSE EXISTS (
    SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = pg_backend_pid()
    AND classid::bigint = $2 AND objid::bigint = $3 AND objsubid = 1) END
"""
"""SQL that waits for the lock and returns whether it is held.

In tables created by 0.1.0, ``leadership_wait`` also returns false if the lock was granted just as the wait timed out.
Checking ``pg_locks`` here means that those tables need no upgrade.
"""

_log = get_logger("election")


class PostgresBackend:
    """The URL and settings of an election in PostgreSQL, and whether its tables are known to exist."""

    def __init__(self, url: str, *, election: str, node_id: str, timers: Timers) -> None:
        self.url = url
        self.election = election
        self.node_id = node_id
        self.timers = timers
        self.name = describe_url(url)
        self.key = lock_key(election)
        self.schema_ready = False

    def lock_settings(self) -> dict[str, str]:
        """Return the timeouts of the session that holds the lock."""
        timers = self.timers
        return {
            "idle_session_timeout": _ms(timers.session_timeout),
            "lock_timeout": _ms(timers.lock_timeout),
            "tcp_user_timeout": _ms(timers.session_timeout),
        }

    def state_settings(self) -> dict[str, str]:
        """Return the timeouts of the session that raises the epoch, so that a stalled client cannot hold the row."""
        timers = self.timers
        return {
            "idle_session_timeout": _ms(10 * timers.session_timeout),
            "idle_in_transaction_session_timeout": _ms(timers.session_timeout),
            "lock_timeout": _ms(FAIR_AFTER_S),
        }


class PostgresSession:
    """A `plasmacloud.election.candidate.Session` on PostgreSQL."""

    def __init__(self, place: PostgresBackend, listener: Listener) -> None:
        self._place = place
        self._listener = listener
        self._lock: Any = None  # the connection that holds the lock
        self._lock_turn = asyncio.Lock()
        self._lock_pid = 0
        self._lock_mark = ""
        self._state: Any = None  # the connection for everything else
        self._state_turn = asyncio.Lock()
        self._opening: set[asyncio.Task[Any]] = set()
        self._observer: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._gone = False

    # -- Session interface -----------------------------------------------------------------------------------------

    async def connect(self) -> None:
        """Open both connections, check that they are separate server sessions, and create any missing tables."""
        lock, state = await self._open(self._open_lock(), self._open_state())
        self._lock, self._state = lock, state
        await self._translated(self._check_that_there_are_two)
        if not self._place.schema_ready:
            await self._translated(lambda: ensure_schema(self._state, self._place.election))
            if await self._translated(lambda: self._state.fetchval("SELECT current_setting('fsync') = 'off'")):
                _log.warning("fsync is off in PostgreSQL: after a power loss, two leaders can get the same epoch")
            self._place.schema_ready = True
        await self._translated(lambda: warm_up(self._state))
        self._observer = asyncio.get_running_loop().create_task(self._observe())

    async def ask(self) -> bool:
        """Try to acquire the lock: wait in the queue for up to ``lock_timeout``, or not at all when polling."""
        key = self._place.key
        if self._place.timers.polls:
            return bool(await self._on_lock(lambda lock: lock.fetchval("SELECT pg_try_advisory_lock($1)", key)))
        return bool(await self._on_lock(lambda lock: lock.fetchval(_WAIT, key, *lock_halves(key))))

    async def keepalive(self) -> None:
        """Make one round trip, which also verifies that the server session is still the same."""
        self._check_identity(await self._on_lock(lambda lock: lock.fetchrow(_WHO)))

    async def raise_epoch(self) -> Epoch:
        """See `epochs.raise_epoch`."""
        place = self._place
        return await self._on_state(
            lambda state: raise_epoch(
                state, place.election, place.node_id, self._lock_pid, timeout_s=place.timers.epoch_timeout
            )
        )

    async def release(self, epoch: Epoch) -> None:
        """Release the lock, which the successor is waiting for, and then record the end of the epoch.

        If the record cannot be written, the successor completes it.
        """
        place = self._place
        await self._on_lock(
            lambda lock: lock.fetchval("SELECT pg_advisory_unlock_all()")
        )  # the lock may have been granted more than once
        try:
            await self._on_state(lambda state: close_epoch(state, place.election, epoch, place.node_id, "resigned"))
        except ElectionError as problem:
            _log.warning("could not record the end of the epoch", epoch=str(epoch), problem=str(problem))

    def cut(self) -> None:
        """Close the sockets, which makes pending queries fail."""
        self._gone = True
        for connection in (self._lock, self._state):
            if connection is not None:
                connection.terminate()
        for task in self._opening:
            task.cancel()
        self._changed.set()

    # -- opening ---------------------------------------------------------------------------------------------------

    async def _open(self, *opening: Awaitable[Any]) -> list[Any]:
        """Open connections concurrently. If one fails, close all of them."""
        tasks = [asyncio.ensure_future(one) for one in opening]
        self._opening.update(tasks)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            problems = [task for task in tasks if task.done() and (task.cancelled() or task.exception() is not None)]
            if not problems and not self._gone:
                return [task.result() for task in tasks]
        except asyncio.CancelledError:
            for task in tasks:
                task.cancel()
                task.add_done_callback(_discard)
            raise
        finally:
            self._opening.difference_update(tasks)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for task in tasks:
            _discard(task)
        for task in problems:
            if not task.cancelled():
                error = task.exception()
                assert error is not None
                raise diagnose(error, self._place.name) from error
        raise ElectionUnavailable(f"{self._place.name}: connection attempt aborted")

    async def _open_lock(self) -> Any:
        connection, self._lock_mark = await self._open_one(self._place.lock_settings(), "lock")
        connection.add_termination_listener(self._ended)
        # A pooler that does not reset its sessions passes on the previous client's locks.
        with _closed_on_failure(connection):
            self._lock_pid = await connection.fetchval("SELECT pg_backend_pid(), pg_advisory_unlock_all()")
        return connection

    async def _open_state(self) -> Any:
        connection, _ = await self._open_one(self._place.state_settings(), "state")
        with _closed_on_failure(connection):
            await connection.add_listener(channel(self._place.election), lambda *_: self._changed.set())
        return connection

    async def _open_one(self, settings: dict[str, str], what: str) -> tuple[Any, str]:
        """Open a connection and return it with its random session marker. ``what`` labels it in `pg_stat_activity`."""
        place, mark = self._place, secrets.token_hex(8)
        connection = await connect(
            place.url,
            name=session_name(what, place.election, place.node_id),
            timeout_s=_CONNECTING * place.timers.connect_timeout,
            settings={**settings, "plasmacloud.session": mark},
        )
        return connection, mark

    async def _check_that_there_are_two(self) -> None:
        """Reject a pooler that shares server sessions between clients.

        Such a pooler gives a server session to whichever client is next and mixes up their settings. Either both
        connections end up in one server process, or one of them moves to another process. The queries run sequentially
        and in changing order, because a pooler may assign sessions round-robin.
        """
        seen = [await connection.fetchrow(_WHO) for connection in (self._state, self._lock, self._lock, self._state)]
        self._check_identity(seen[1])
        self._check_identity(seen[2])
        if self._lock_pid in (seen[0]["pid"], seen[3]["pid"]):
            raise pooler_error(f"two connections are served by one server process, {self._lock_pid}")
        if seen[0] != seen[3]:
            raise pooler_error(f"the session moved from server process {seen[0]['pid']} to {seen[3]['pid']}")

    def _check_identity(self, seen: Any) -> None:
        if seen["pid"] != self._lock_pid:
            raise pooler_error(f"the session moved from server process {self._lock_pid} to {seen['pid']}")
        if seen["mark"] != self._lock_mark:
            raise pooler_error("the session lost its settings")

    # -- queries ---------------------------------------------------------------------------------------------------

    async def _translated(self, call: Callable[[], Awaitable[T]]) -> T:
        try:
            return await call()
        except Exception as error:
            found = diagnose(error, self._place.name)
            # undefined table: this is not the server that had the tables
            if getattr(error, "sqlstate", None) == "42P01":
                self._place.schema_ready = False
            raise found from error

    async def _on_lock(self, call: Callable[[Any], Awaitable[T]]) -> T:
        async with self._lock_turn:
            return await self._translated(lambda: call(self._lock))

    async def _on_state(self, call: Callable[[Any], Awaitable[T]]) -> T:
        async with self._state_turn:
            if self._state.is_closed() and not self._gone:
                (self._state,) = await self._open(self._open_state())
            return await self._translated(lambda: call(self._state))

    def _ended(self, _connection: Any) -> None:
        if not self._gone:
            self._listener.lost("the server ended the session")

    # -- watching --------------------------------------------------------------------------------------------------

    async def _observe(self) -> None:
        """Read the current leader on each notification and keepalive interval. Errors are reported by other methods."""
        timers = self._place.timers
        while not self._gone:
            self._changed.clear()
            looking = asyncio.get_running_loop().create_task(self._look())
            done, _ = await asyncio.wait({looking}, timeout=timers.epoch_timeout + timers.demote_after)
            if not done:
                self._state.terminate()
                await asyncio.wait({looking})
            waking = asyncio.get_running_loop().create_task(self._changed.wait())
            await asyncio.wait({waking}, timeout=timers.keepalive)
            waking.cancel()

    async def _look(self) -> None:
        try:
            holder, epoch = await self._on_state(lambda state: read_leader(state, self._place.election))
        except ElectionError as problem:
            _log.debug("could not read the current leader", problem=str(problem))
            return
        if not self._gone:
            self._listener.seen(ObservedLeader(holder, epoch))


def _ms(seconds: float) -> str:
    return f"{max(1, round(seconds * 1000))}ms"


@contextmanager
def _closed_on_failure(connection: Any) -> Iterator[None]:
    """Close a connection on failure while no other code has a reference to it."""
    try:
        yield
    except BaseException:
        connection.terminate()
        raise


def _discard(opened: "asyncio.Future[Any]") -> None:
    """Close a connection that is not needed after all."""
    if not opened.cancelled() and opened.exception() is None:
        opened.result().terminate()
