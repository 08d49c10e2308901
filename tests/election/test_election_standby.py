"""Synchronous replication for real: a standby that is lost and comes back, and one that takes over."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import asyncpg
import msgspec
from contest import STEADY, Participant, contend, new_election, new_server, run, until_fetched, url_of

from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.fencing import guarded
from plasmacloud.election.leadership import Epoch
from plasmacloud.postgres import PostgresServer, StopMode, copy_from, promote, require_synchronous, rewind_to
from plasmacloud.postgres.sessions import SESSION_FAILURES
from reachable_directories import open_to_other_users
from support.wait import DEADLINE_S, wait_until_async

SHORT = msgspec.structs.replace(STEADY, epoch_timeout=1.0)


@asynccontextmanager
async def _replicated(directory: Path) -> AsyncIterator[tuple[PostgresServer, PostgresServer]]:
    """A primary whose commits wait for its standby."""
    open_to_other_users(directory)
    primary, standby = new_server(directory), new_server(directory, "standby")
    try:
        await primary.create()
        await primary.start()
        await copy_from(primary, standby)
        await standby.start()
        await require_synchronous(primary, standby)
        await _wait_until_synchronous(primary)
        yield primary, standby
    finally:
        await standby.remove()
        await primary.remove()


async def _wait_until_synchronous(primary: PostgresServer) -> None:
    await until_fetched(
        primary, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'", what="the standby is synchronous"
    )


def _multi_host_url(primary: PostgresServer, standby: PostgresServer) -> str:
    """One URL for both; whichever is the primary is used."""
    here, there = (f"127.0.0.1:{server.port}" for server in (primary, standby))
    return url_of(primary).replace(here, f"{here},{there}")


async def _epochs(server: PostgresServer, election: str) -> list[tuple[int, int]]:
    rows = await server.fetch("SELECT timeline, epoch FROM leader_epochs WHERE election = $1 ORDER BY epoch", election)
    return [(row[0], row[1]) for row in rows]


def test_no_new_leader_is_elected_until_the_synchronous_standby_returns(tmp_path: Path) -> None:
    async def main() -> None:
        election = new_election()
        async with _replicated(tmp_path) as (primary, standby):
            a = contend(url_of(primary), "a", election)
            await wait_until_async(lambda: a.leads, "a leads")
            b = contend(url_of(primary), "b", election, SHORT)
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b waits")
            await standby.stop(StopMode.IMMEDIATE)
            assert a.leads, "what is committed stays; only new commits wait"
            await a.end()
            await wait_until_async(lambda: "takes too long" in b.candidate.problem, "b gives its epoch up")
            assert not b.leads
            assert not any(view.leads for view in b.views)
            await standby.start()
            await wait_until_async(lambda: b.leads, "b leads when commits are confirmed again")
            held = b.candidate.leadership.epoch
            numbers = await _epochs(primary, election)
            assert [number for _, number in numbers] == list(range(1, len(numbers) + 1))
            assert held == Epoch(*numbers[-1])
            await b.end()

    run(main())


class Writer:
    """Writes numbers under the fence as long as its candidate leads; remembers what was acknowledged."""

    def __init__(self, url: str, election: str, contender: Participant) -> None:
        self.acknowledged: list[tuple[int, int, int]] = []
        self._url = url
        self._election = election
        self._contender = contender
        self._number = 0
        self.task = asyncio.get_running_loop().create_task(self._write())

    async def _write(self) -> None:
        session = None
        while True:
            epoch = self._contender.candidate.leadership.epoch if self._contender.leads else None
            await asyncio.sleep(0.002)
            if epoch is None:
                continue
            self._number += 1
            try:
                if session is None or session.is_closed():
                    session = await asyncpg.connect(self._url, target_session_attrs="primary", timeout=2.0)
                async with guarded(session, epoch, election=self._election):
                    await session.execute("INSERT INTO kept VALUES ($1, $2, $3)", *epoch, self._number)
            except StaleEpoch:
                continue
            except SESSION_FAILURES:
                if session is not None:
                    session.terminate()
                continue
            self.acknowledged.append((*epoch, self._number))

    async def end(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})
        if not self.task.cancelled():
            self.task.result()  # it never ends by itself, so this raises what ended it


def test_failover_to_the_synchronous_standby_loses_nothing_and_epochs_go_up(tmp_path: Path) -> None:
    async def main() -> None:
        election = new_election()
        async with _replicated(tmp_path) as (primary, standby):
            await primary.execute("CREATE TABLE kept (timeline bigint, epoch bigint, number bigint)")
            url = _multi_host_url(primary, standby)
            a, b = contend(url, "a", election), contend(url, "b", election)
            writers = [Writer(url, election, each) for each in (a, b)]
            try:
                await wait_until_async(
                    lambda: len(writers[0].acknowledged + writers[1].acknowledged) > 20, "writes are accepted"
                )
                first = max(a.candidate.leadership.epoch or Epoch(0, 0), b.candidate.leadership.epoch or Epoch(0, 0))
                await primary.kill()
                await wait_until_async(lambda: not a.leads and not b.leads, "nobody leads")
                await promote(standby)
                await wait_until_async(lambda: a.leads or b.leads, "one leads on the new primary")
                (leader,) = [each for each in (a, b) if each.leads]
                second = leader.candidate.leadership.epoch
                assert second is not None
                assert second > first
                assert second.timeline == 2
                assert second.number > first.number, "a synchronous standby must have every epoch that had a leader"
                await wait_until_async(
                    lambda: any(write[0] == 2 for writer in writers for write in writer.acknowledged),
                    "writes are accepted again",
                )
            finally:
                for writer in writers:
                    await writer.end()
            acknowledged = [write for writer in writers for write in writer.acknowledged]
            rows = await standby.fetch("SELECT timeline, epoch, number FROM kept")
            kept = {tuple(row) for row in rows}
            assert set(acknowledged) <= kept, "an acknowledged write was lost"
            numbers = await _epochs(standby, election)
            assert numbers == sorted(numbers)
            assert [number for _, number in numbers] == list(range(1, len(numbers) + 1))
            for each in sorted((a, b), key=lambda each: each.leads):  # else the other one begins another epoch
                await each.end()
            await rewind_to(primary, standby)
            await primary.start()
            await asyncio.wait_for(_wait_for_epochs(primary, numbers, election), DEADLINE_S)

    run(main())


async def _wait_for_epochs(server: PostgresServer, wanted: list[tuple[int, int]], election: str) -> None:
    """The old primary, rewound, shows the epochs of the new one, and none of its own."""
    while await _epochs(server, election) != wanted:
        await asyncio.sleep(0.02)
