"""What an election asks of PostgreSQL, on every version that is here: Debian's, and the newest from conda-forge."""

import asyncio
import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from candidate_processes import CandidateProcesses
from contest import EXPIRING, connect, contest, new_election, run, until_fetched, url_of
from server_rig import Rig, call, running_rig

from plasmacloud.base.errors import ConfigError
from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.fencing import guarded
from plasmacloud.election.leadership import Epoch
from plasmacloud.postgres import Binaries, PostgresServer, StopMode, find_binaries
from plasmacloud.postgres.binaries import BROUGHT, DEBIAN
from plasmacloud.postgres.privileges import confinement
from plasmacloud.postgres.sessions import SESSION_FAILURES
from reachable_directories import open_to_other_users
from support.wait import wait_until, wait_until_async

FAILOVER_REQUEST = json.dumps({"operator": "ann", "reason": "drill"}).encode()


PLACES = {
    **{f"debian-{entry.parent.name}": entry for entry in DEBIAN.glob("*/bin") if (entry / "postgres").exists()},
    "newest": Path(sys.prefix).parent / BROUGHT / "bin",
}


@pytest.fixture(scope="module", params=PLACES)
def binaries(request: pytest.FixtureRequest) -> Binaries:
    directory = PLACES[request.param]
    if not directory.is_dir():
        pytest.skip(f"{request.param} is not installed")
    try:
        found = find_binaries(directory)
        confinement(found)
    except ConfigError as error:
        pytest.skip(f"{request.param} cannot be run here: {error}")
    return found


@pytest.fixture(scope="module")
def rig(binaries: Binaries, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    directory = tmp_path_factory.mktemp(f"version-{binaries.major}")
    open_to_other_users(directory)
    with running_rig(directory, binaries=binaries) as rig:
        yield rig


@pytest.fixture
def server(rig: Rig) -> PostgresServer:
    return rig.postgres


def test_leadership_is_handed_over_and_stale_writes_are_refused(server: PostgresServer) -> None:
    async def main() -> None:
        election = new_election()
        writer = await connect(server)
        await writer.execute("CREATE TABLE IF NOT EXISTS written (epoch bigint)")
        async with contest(url_of(server), "a", "b", election=election) as (a, b):
            async with guarded(writer, Epoch(1, 1), election=election):
                await writer.execute("INSERT INTO written VALUES (1)")
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b waits")
            assert await a.candidate.resign(60.0)
            await wait_until_async(lambda: b.leads, "b leads")
            assert b.candidate.leadership.epoch == Epoch(1, 2)
            with pytest.raises(StaleEpoch):
                async with guarded(writer, Epoch(1, 1), election=election):
                    pytest.fail("the block of a stale epoch was entered")
        assert await writer.fetch("SELECT epoch FROM written") == [(1,)]

    run(main())


@pytest.mark.release("versions")
def test_the_server_ends_an_idle_guarded_transaction(server: PostgresServer) -> None:
    async def main() -> None:
        election = new_election()
        writer = await connect(server)
        async with contest(url_of(server), "a", election=election) as (_,):
            await writer.execute("CREATE TABLE IF NOT EXISTS slow (epoch bigint)")
            try:
                async with guarded(writer, Epoch(1, 1), election=election, limit_s=1.0):
                    await writer.execute("INSERT INTO slow VALUES (1)")
                    await wait_until_async(writer.is_closed, "the server ends the session")
            except SESSION_FAILURES:
                pass
            else:
                pytest.fail("a transaction was committed on a session that had ended")
            assert await server.fetch("SELECT * FROM slow") == []

    run(main())


@pytest.mark.release("versions")
def test_frozen_and_killed_leaders_lose_the_lock(server: PostgresServer, tmp_path: Path) -> None:
    async def main() -> None:
        await server.execute(
            "CREATE TABLE IF NOT EXISTS ledger (id bigint GENERATED ALWAYS AS IDENTITY, election text, node text, "
            "epoch bigint)"
        )
        candidates = CandidateProcesses(server, tmp_path)
        try:
            first = candidates.start("a", EXPIRING)
            assert await candidates.led_by("a") == 1
            second = candidates.start("b")
            await candidates.waits("b")
            first.signal(signal.SIGSTOP)
            assert await candidates.led_by("b") == 2
            first.signal(signal.SIGCONT)
            await candidates.waits("a")
            second.kill()
            await until_fetched(
                server,
                "SELECT 1 FROM ledger WHERE election = $1 AND node = 'a' AND epoch = 3",
                candidates.election,
                what="a writes again",
            )
            await candidates.check_ledger()
        finally:
            candidates.end()

    run(main())


@pytest.mark.release("versions")
def test_a_leader_is_reelected_after_a_postgresql_crash(server: PostgresServer) -> None:
    async def main() -> None:
        async with contest(url_of(server), "a", election=new_election()) as (a,):
            await server.stop(StopMode.IMMEDIATE)
            await wait_until_async(lambda: not a.leads, "a steps down")
            await server.start()
            await wait_until_async(lambda: a.leads, "a leads again")
            assert a.candidate.leadership.epoch == Epoch(1, 2)

    run(main())


@pytest.mark.release("versions")
def test_election_servers_write_and_fail_over(rig: Rig) -> None:
    leader, follower = rig.pair()
    try:
        assert call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "x"}').json()["epoch"] == "1.1"
        looked = leader.get("/v1/ha/split-brain")
        assert (looked["detected"], looked["unseen"]) == (False, [])
        done = leader.post("/v1/ha/failover", FAILOVER_REQUEST).json()
        assert (done["new_leader"], done["new_epoch"]) == (follower.node, "1.2")
        assert call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "y"}').status == 409
        leader.process.kill()
        wait_until(lambda: follower.leads, "the other one still leads")
        asyncio.run(rig.postgres.execute("SELECT 1"))
    finally:
        rig.stop_servers()
