"""Settings inherited from the server, database or role either do not affect an election or are refused by name."""

from pathlib import Path
from typing import Any

import pytest
from contest import connect, contend, contest, new_election, new_server, run, url_of, wait_for_lock_requests

from plasmacloud.election.backend import open_backend
from plasmacloud.election.errors import ElectionRefused, ReadOnly, StaleEpoch
from plasmacloud.election.fencing import TRANSACTION_TIMEOUT_MAJOR, guarded
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.postgres_connect import RELIED_ON
from plasmacloud.election.postgres_connect import connect as open_session
from plasmacloud.election.schema import ensure_schema
from plasmacloud.postgres import PostgresServer
from reachable_directories import open_to_other_users
from support.wait import wait_until_async

INHERITED = {
    "synchronous_commit": "off",
    "default_transaction_isolation": "serializable",
    "client_min_messages": "error",
    "client_encoding": "latin1",
    "standard_conforming_strings": "off",
    "exit_on_error": "on",
    "lock_timeout": "1ms",
    "statement_timeout": "300ms",
    "idle_session_timeout": "300ms",
    "idle_in_transaction_session_timeout": "1ms",
    "DateStyle": "German",
    "IntervalStyle": "iso_8601",
    "TimeZone": "Pacific/Kiritimati",
    "bytea_output": "escape",
    "array_nulls": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "plan_cache_mode": "force_generic_plan",
    "jit_above_cost": "0",
}


async def role_with(server: PostgresServer, name: str, **settings: str) -> str:
    """The URL for a role that owns a database, and whose sessions begin with these settings."""
    admin = await connect(server)
    await admin.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'pw'")
    await admin.execute(f"CREATE DATABASE {name} OWNER {name}")
    for setting, value in settings.items():
        await admin.execute(f"ALTER ROLE {name} SET {setting} = '{value}'")
    return f"postgres://{name}:pw@127.0.0.1:{server.port}/{name}"


def limit(server: PostgresServer) -> dict[str, str]:
    """The setting that came with PostgreSQL 17."""
    return {"transaction_timeout": "300ms"} if server.binaries.major >= TRANSACTION_TIMEOUT_MAJOR else {}


def test_a_session_overrides_inherited_settings(server: PostgresServer) -> None:
    async def main() -> None:
        # A short timeout could end the session before it has applied its own settings.
        settings = {
            name: "1h" if name.endswith("_timeout") else value for name, value in (INHERITED | limit(server)).items()
        }
        url = await role_with(server, "all_at_once", **settings)
        session = await open_session(f"{url}?synchronous_commit=off", name="test", timeout_s=20.0)
        for name, value in {**RELIED_ON, "application_name": "test"}.items():
            assert await session.fetchval("SELECT current_setting($1)", name) == value
        if server.binaries.major >= TRANSACTION_TIMEOUT_MAJOR:
            assert await session.fetchval("SHOW transaction_timeout") == "0"
        session.terminate()

    run(main())


def test_inherited_settings_do_not_disturb_an_election(server: PostgresServer) -> None:
    async def main() -> None:
        url, election = await role_with(server, "contended", **INHERITED, **limit(server)), new_election()
        async with contest(url, "a", "b", election=election) as (a, b):
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b waits")
            await wait_for_lock_requests(server, election, "b", 3)  # b leaves the queue and enters it again
            assert await a.candidate.resign(60.0)
            await wait_until_async(lambda: b.leads, "b leads")
            assert b.candidate.leadership.epoch == Epoch(1, 2)
            assert (a.candidate.problem, b.candidate.problem) == ("", "")

    run(main())


def test_an_epoch_survives_a_crash_with_synchronous_commit_off(tmp_path: Path) -> None:
    """With asynchronous commits, a crash would lose the epoch, and the next leader would reuse it."""
    open_to_other_users(tmp_path)

    async def main() -> None:
        election = new_election()
        server = new_server(tmp_path, synchronous_commit="off", wal_writer_delay="10s")
        try:
            await server.create()
            await server.start()
            async with contest(url_of(server), "a", election=election) as (a,):
                await a.candidate.stop()
            await server.execute("CHECKPOINT")
            async with contest(url_of(server), "a", election=election) as (a,):
                held = a.candidate.leadership.epoch
                assert held == Epoch(1, 2)
                await server.kill()
            await server.start()
            async with contest(url_of(server), "b", election=election) as (b,):
                assert b.candidate.leadership.epoch == Epoch(1, 3)
                writer = await connect(server)
                with pytest.raises(StaleEpoch):
                    async with guarded(writer, held, election=election):
                        raise AssertionError("a former leader was let in")
        finally:
            await server.remove()

    run(main())


def test_an_inherited_transaction_timeout_does_not_override_the_fence_limit(server: PostgresServer) -> None:
    if server.binaries.major < TRANSACTION_TIMEOUT_MAJOR:
        pytest.skip("transaction_timeout came with PostgreSQL 17")

    async def main() -> None:
        url, election = await role_with(server, "limited", transaction_timeout="1h"), new_election()
        import asyncpg

        session = await asyncpg.connect(url)
        await ensure_schema(session, election)

        async def write_for_ever() -> None:
            async with guarded(session, Epoch(0, 0), election=election, limit_s=0.3):
                while True:
                    await session.execute("SELECT pg_sleep(0.01)")

        with pytest.raises((asyncpg.PostgresError, asyncpg.InterfaceError, ConnectionError)):
            await write_for_ever()
        session.terminate()

    run(main())


async def refusal(url: str, election: str = "e") -> str:
    candidate = open_backend(url, node_id="a", election=election)
    with pytest.raises(ElectionRefused) as refused:
        await candidate.run()
    assert refused.value.hint, "an operator is told what to do"
    return str(refused.value)


def test_settings_that_cannot_be_overridden_are_refused_by_name(server: PostgresServer) -> None:
    async def main() -> None:
        url = await role_with(server, "replicating", session_replication_role="replica")
        assert "session_replication_role" in await refusal(url)
        assert "search_path" in await refusal(await role_with(server, "pathless", search_path=""))

    run(main())


def test_a_role_with_another_search_path_creates_no_second_set_of_tables(server: PostgresServer) -> None:
    """It would share the lock, and count epochs of its own."""

    async def main() -> None:
        url = await role_with(server, "astray")
        inside = await connect(server, database="astray")
        await inside.execute("CREATE SCHEMA elsewhere AUTHORIZATION astray")
        async with contest(url, "a", election="e"):
            pass
        await inside.execute("ALTER ROLE astray SET search_path = elsewhere")
        said = await refusal(url)
        assert "search_path" in said
        assert "public.leadership_state" in said
        async with contest(url, "a", election="another one"):
            pass

    run(main())


def test_row_level_security_is_refused_by_name(server: PostgresServer) -> None:
    async def main() -> None:
        url = await role_with(server, "secured")
        async with contest(url, "a", election="e"):
            pass
        inside = await connect(server, database="secured")
        await inside.execute("ALTER TABLE leadership_state ENABLE ROW LEVEL SECURITY")
        await inside.execute("ALTER TABLE leadership_state FORCE ROW LEVEL SECURITY")
        assert "row-level security hides rows of leadership_state" in await refusal(url)

    run(main())


def test_a_read_only_role_is_reported_and_retried(server: PostgresServer) -> None:
    async def main() -> None:
        url = await role_with(server, "reading", default_transaction_read_only="on")
        with pytest.raises(ReadOnly, match="default_transaction_read_only is on"):
            await open_session(url, name="test", timeout_s=20.0)
        candidate = contend(url, "a", "e")
        await wait_until_async(
            lambda: "default_transaction_read_only" in candidate.candidate.problem, "the setting is named"
        )
        admin = await connect(server)
        await admin.execute("ALTER ROLE reading RESET default_transaction_read_only")
        await wait_until_async(lambda: candidate.leads, "it leads by itself")
        await candidate.end()

    run(main())


def test_a_name_outside_the_database_encoding_is_refused(server: PostgresServer) -> None:
    async def main() -> None:
        admin = await connect(server)
        await admin.execute("CREATE DATABASE western ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
        assert "LATIN1" in await refusal(url_of(server, database="western"), "выборы")
        async with contest(url_of(server, database="western"), "é", election="élection") as (a,):
            assert a.candidate.leadership.epoch == Epoch(1, 1)

    run(main())


def test_a_lock_granted_just_as_its_wait_times_out_does_not_block_the_election(server: PostgresServer) -> None:
    """PostgreSQL then reports the timeout, and the session has the lock all the same."""

    async def main() -> None:
        election = new_election()
        holder: Any = await connect(server)
        await ensure_schema(holder, election)
        await holder.execute(
            "CREATE OR REPLACE FUNCTION leadership_wait(lock_key bigint) RETURNS boolean LANGUAGE plpgsql AS "
            "$$ BEGIN PERFORM pg_advisory_lock(lock_key); RETURN false; END $$"
        )
        try:
            async with contest(url_of(server), "a", "b", election=election) as (a, b):
                await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b waits")
                assert await a.candidate.resign(60.0)
                await wait_until_async(lambda: b.leads, "b leads: one resignation has given all of the lock back")
        finally:
            await holder.execute("DROP FUNCTION leadership_wait")
            await holder.execute("DELETE FROM election_schema")

    run(main())
