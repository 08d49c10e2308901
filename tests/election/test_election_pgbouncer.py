"""A real PgBouncer is refused if it shares server sessions, and works in session mode."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from contest import contend, contest, new_election, run, until_fetched
from server_rig import Rig, call, new_name, running_rig

from plasmacloud.election.backend import open_backend
from plasmacloud.election.errors import PoolerInTheWay
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.lab.targets.election.pgbouncer import find_pgbouncer, pgbouncer
from plasmacloud.postgres import PostgresServer
from support.wait import wait_until, wait_until_async

PROGRAM = find_pgbouncer()
ROLE = "pooled"

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="there is no pgbouncer: apt-get install pgbouncer")


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    """A server with a role that needs no password, and a database of the same name."""
    with running_rig(tmp_path_factory.mktemp("pooled")) as rig:
        rules = rig.postgres.data_dir / "pg_hba.conf"
        rules.write_text(f"host all {ROLE} 127.0.0.1/32 trust\n{rules.read_text()}")
        for statement in ("SELECT pg_reload_conf()", f"CREATE ROLE {ROLE} LOGIN SUPERUSER", f"CREATE DATABASE {ROLE}"):
            asyncio.run(rig.postgres.execute(statement))
        yield rig


@pytest.fixture
def server(rig: Rig) -> PostgresServer:
    return rig.postgres


def pool(server: PostgresServer, directory: Path, **settings: str):
    """Run a PgBouncer that refuses all startup parameters that it does not know."""
    log = directory / "pgbouncer.log"
    return pgbouncer(PROGRAM, server, ROLE, directory, log, ignore_startup_parameters="", **settings)


async def _wait_until_unlocked(server: PostgresServer, election: str) -> None:
    await until_fetched(
        server,
        "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND classid::bigint = $1 "
        "AND objid::bigint = $2)",
        *lock_halves(lock_key(election)),
        what="the lock is free",
    )


@pytest.mark.parametrize("round_robin", ["0", "1"], ids=["last-used", "round-robin"])
@pytest.mark.parametrize("mode", ["transaction", "statement"])
def test_a_pool_that_shares_sessions_is_refused(
    server: PostgresServer, tmp_path: Path, mode: str, round_robin: str
) -> None:
    async def main() -> None:
        election = new_election()
        async with pool(server, tmp_path, pool_mode=mode, server_round_robin=round_robin) as url:
            candidate = open_backend(url, node_id="a", election=election)
            with pytest.raises(PoolerInTheWay) as refusal:
                await candidate.run()
            assert "session mode" in (refusal.value.hint or "")
            await _wait_until_unlocked(server, election)

    run(main())


def test_a_pool_in_session_mode_hands_leadership_over(server: PostgresServer, tmp_path: Path) -> None:
    async def main() -> None:
        election = new_election()
        async with pool(server, tmp_path, pool_mode="session") as url:
            async with contest(url, "a", "b", election=election) as (a, b):
                await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b waits")
                await a.end()  # as a process that is killed: PgBouncer sees its socket closed
                await wait_until_async(lambda: b.leads, "b leads")
                assert b.candidate.leadership.epoch == Epoch(1, 2)
                await b.candidate.stop()
            await _wait_until_unlocked(server, election)

    run(main())


def test_a_server_does_all_its_work_through_a_pool_in_session_mode(rig: Rig, tmp_path: Path) -> None:
    def check(url: str) -> None:
        server = rig.server("n1", election=new_name(), backend=url)
        server.wait_ready()
        wait_until(lambda: server.leads, "it leads")
        assert call("PUT", f"{server.url}/v1/probe/a", b'{"value": "x"}').status == 200
        assert server.get("/v1/ha/split-brain") == {"detected": False, "findings": [], "unseen": [], "held": None}
        rig.stop_servers()

    async def main() -> None:
        async with pool(rig.postgres, tmp_path, pool_mode="session") as url:
            await asyncio.to_thread(check, url)

    run(main())


def test_stopping_pgbouncer_ends_leadership_and_frees_the_lock(server: PostgresServer, tmp_path: Path) -> None:
    async def main() -> None:
        election = new_election()
        async with pool(server, tmp_path, pool_mode="session") as url:
            through = contend(url, "a", election)
            await wait_until_async(lambda: through.leads, "a leads")
        await wait_until_async(lambda: not through.leads, "a steps down")
        await _wait_until_unlocked(server, election)
        await through.end()

    run(main())


def test_a_candidate_waits_while_the_pool_is_exhausted(server: PostgresServer, tmp_path: Path) -> None:
    """Two sessions for each candidate: a pool of three has none left for the second one."""

    async def main() -> None:
        election = new_election()
        async with (
            pool(server, tmp_path, pool_mode="session", default_pool_size="3") as url,
            contest(url, "a", election=election) as (a,),
        ):
            b = contend(url, "b", election)
            await wait_until_async(lambda: b.candidate.problem, "the problem is known")
            assert a.leads
            await a.end()
            await wait_until_async(lambda: b.leads, "b leads")
            await b.end()

    run(main())
