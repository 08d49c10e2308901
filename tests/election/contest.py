"""A PostgreSQL server for a module of tests, and candidates that contend on it."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from plasmacloud.base.process import free_ports
from plasmacloud.election.backend import open_backend
from plasmacloud.election.candidate import SessionCandidate
from plasmacloud.election.leadership import Leadership, Role
from plasmacloud.election.timers import Timers
from plasmacloud.postgres import Binaries, PostgresServer, find_binaries
from support.postgres import TemplateServer
from support.wait import DEADLINE_S, wait_until_async

STEADY = Timers(demote_after=200.0, session_timeout=300.0, epoch_timeout=60.0)
"""Timers with which a leader keeps its role however slow the machine is."""
EXPIRING = Timers(demote_after=5.0, session_timeout=6.0, epoch_timeout=60.0)
"""Timers for a leader whose expiry is under test."""
_names = itertools.count(1)


def new_server(
    directory: Path, name: str = "primary", *, binaries: Binaries | None = None, **settings: str
) -> PostgresServer:
    """A server that is neither created nor started. Commits are not forced to disk unless a test asks for it."""
    (port,) = free_ports(1)
    return TemplateServer(
        name,
        binaries or find_binaries(),
        directory / name,
        port,
        log_path=directory / f"{name}.log",
        settings={"fsync": "off", **settings},
    )


def url_of(server: PostgresServer, *, user: str = "plasma", database: str = "postgres") -> str:
    """Return the server's URL, including its password file."""
    return f"{server.url(user=user, database=database)}?passfile={server.passfile}"


def new_election() -> str:
    """A name that no other test uses."""
    return f"contest-{next(_names)}"


class Participant:
    """A running candidate, and every change of leadership that it has reported."""

    def __init__(self, candidate: SessionCandidate, views: list[Leadership]) -> None:
        self.candidate = candidate
        self.views = views
        self.running = asyncio.get_running_loop().create_task(candidate.run())

    @property
    def leads(self) -> bool:
        return self.candidate.leadership.leads

    @property
    def has_stepped_down(self) -> bool:
        """Whether the candidate has ever lost its leadership, even if it has regained it since."""
        return (True, False) in itertools.pairwise(view.role is Role.LEADER for view in self.views)

    async def end(self) -> None:
        """Stop without resigning, like a killed process."""
        self.running.cancel()
        await asyncio.wait({self.running})


def contend(url: str, node_id: str, election: str, timers: Timers = STEADY) -> Participant:
    """Start a candidate on the running loop."""
    views: list[Leadership] = []
    candidate = open_backend(url, node_id=node_id, election=election, timers=timers, on_change=views.append)
    return Participant(candidate, views)


@asynccontextmanager
async def contest(url: str, *node_ids: str, election: str, timers: Timers = STEADY) -> AsyncIterator[list[Participant]]:
    """Candidates that contend; the first one leads when the block is entered. All are ended afterwards."""
    contenders: list[Participant] = []
    try:
        for node_id in node_ids:
            contenders.append(contend(url, node_id, election, timers))
            if len(contenders) == 1:
                await wait_until_async(lambda: contenders[0].leads, "the first candidate leads")
        yield contenders
    finally:
        for contender in contenders:
            await contender.end()


async def until_fetched(server: PostgresServer, sql: str, *arguments: object, what: str) -> list[tuple[Any, ...]]:
    """Wait until a query returns rows."""
    return await wait_until_async(lambda: server.fetch(sql, *arguments), what)


async def wait_for_lock_requests(server: PostgresServer, election: str, node_id: str, count: int) -> None:
    """Wait until the candidate has been seen to request the lock ``count`` times."""
    session = await connect(server)
    start_times: set[object] = set()

    async def has_requested_enough() -> bool:
        rows = await session.fetch(
            "SELECT query_start FROM pg_stat_activity WHERE query LIKE '%leadership_wait($1)%' "
            "AND application_name = $1",
            f"election lock {election} {node_id}",
        )
        start_times.update(row[0] for row in rows)
        return len(start_times) >= count

    await wait_until_async(has_requested_enough, f"{node_id} has requested the lock {count} times")


_opened: list[Any] = []


async def connect(server: PostgresServer, *, database: str = "postgres") -> Any:
    """A session that ends with the test at the latest."""
    session = await server.connect(database=database, timeout=DEADLINE_S)
    _opened.append(session)
    return session


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    """One test's coroutine, with a deadline over all."""

    async def bounded() -> None:
        try:
            async with asyncio.timeout(2 * DEADLINE_S):
                await coroutine
        finally:
            while _opened:
                _opened.pop().terminate()
            for _ in range(3):  # in the loop's next turns the sockets are closed
                await asyncio.sleep(0)

    asyncio.run(bounded())
