"""Permanent errors stop the candidate with a specific message. Transient errors are retried."""

import asyncio
import struct
from pathlib import Path

import pytest
from contest import connect, contend, contest, new_election, run, until_fetched, url_of

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.election.backend import open_backend
from plasmacloud.election.errors import (
    AccessDenied,
    ElectionRefused,
    MissingDatabase,
    MissingPrivileges,
    PoolerInTheWay,
    ServerTooOld,
)
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.lock_key import lock_halves, lock_key
from plasmacloud.election.postgres_errors import describe_url
from plasmacloud.lab.targets.election.pooler import SharingPooler
from plasmacloud.postgres import PostgresServer
from support.wait import wait_until_async


async def _refused(url: str, kind: type[ElectionRefused], election: str = "e") -> str:
    """The message that ends the candidate."""
    candidate = open_backend(url, node_id="a", election=election)
    with pytest.raises(kind) as refusal:
        await candidate.run()
    assert refusal.value.hint, "an operator is told what to do"
    assert refusal.value.exit_code is ExitCode.CONFIG
    return str(refusal.value)


@pytest.mark.parametrize("url", ["", "mysql://x/y", "127.0.0.1:5432", "etcd://", "etcd://host:port"])
def test_an_unsupported_backend_url_is_a_config_error(url: str) -> None:
    with pytest.raises(ConfigError):
        open_backend(url, node_id="a", election="e")


def test_names_must_not_be_empty() -> None:
    with pytest.raises(ConfigError, match="name"):
        open_backend("postgres://h/d", node_id="", election="e")


def test_a_malformed_url_is_refused(server: PostgresServer) -> None:
    run(_await(_refused("postgres://127.0.0.1:notaport/x", ElectionRefused)))


def test_a_wrong_password_is_refused_without_being_shown(server: PostgresServer) -> None:
    async def main() -> None:
        url = f"postgres://plasma:not-it@127.0.0.1:{server.port}/postgres"
        message = await _refused(url, AccessDenied)
        assert "not-it" not in message
        assert str(server.port) in message

    run(main())


def test_an_unknown_role_raises_access_denied(server: PostgresServer) -> None:
    run(_await(_refused(f"postgres://nobody:x@127.0.0.1:{server.port}/postgres", AccessDenied)))


def test_an_unknown_database_raises_missing_database(server: PostgresServer) -> None:
    run(_await(_refused(url_of(server, database="nowhere"), MissingDatabase)))


def test_missing_schema_and_table_privileges_are_named(server: PostgresServer) -> None:
    async def main() -> None:
        admin = await connect(server)
        await admin.execute("CREATE ROLE guest LOGIN PASSWORD 'pw'")
        await admin.execute("CREATE DATABASE guarded")
        url = f"postgres://guest:pw@127.0.0.1:{server.port}/guarded"
        assert "schema" in await _refused(url, MissingPrivileges)
        async with contest(url_of(server, database="guarded"), "admin", election="e") as (admins,):
            assert "election_schema" in await _refused(url, MissingPrivileges)
            inside = await connect(server, database="guarded")
            await inside.execute("GRANT SELECT ON ALL TABLES IN SCHEMA public TO guest")
            assert "leadership_state" in await _refused(url, MissingPrivileges)
            await inside.execute("GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO guest")
            guest = contend(url, "guest", "e")
            await wait_until_async(lambda: guest.candidate.leadership.leader_id == "admin", "the guest sees who leads")
            await admins.candidate.resign(60.0)
            await wait_until_async(lambda: guest.leads, "the guest leads")
            await guest.candidate.stop()
            await guest.running

    run(main())


def test_a_full_disk_is_reported_and_retried(server: PostgresServer) -> None:
    async def main() -> None:
        admin = await connect(server)
        election = new_election()
        async with contest(url_of(server), "a", election=election) as (a,):
            await admin.execute(
                "CREATE FUNCTION no_space() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION "
                "'could not extend file: No space left on device' USING ERRCODE = 'disk_full'; END $$"
            )
            await admin.execute(
                "CREATE TRIGGER no_space BEFORE INSERT ON leader_epochs FOR EACH ROW "
                f"WHEN (NEW.election = '{election}') EXECUTE FUNCTION no_space()"
            )
            await a.candidate.resign(0.0)
            await wait_until_async(lambda: "No space left" in a.candidate.problem, "the problem is known")
            assert not a.leads
            await admin.execute("DROP TRIGGER no_space ON leader_epochs")
            await wait_until_async(lambda: a.leads, "a leads when there is space")
            assert a.candidate.leadership.epoch == Epoch(1, 2)

    run(main())


def test_an_unreachable_server_is_reported_and_retried() -> None:
    async def main() -> None:
        (port,) = free_ports(1)
        contender = contend(f"postgres://x:y@127.0.0.1:{port}/z", "a", "e")
        await wait_until_async(lambda: contender.candidate.problem, "the problem is known")
        assert "connection refused" in contender.candidate.problem
        assert "y@" not in contender.candidate.problem
        await contender.candidate.stop()
        await contender.candidate.stop()
        await contender.running

    run(main())


def test_an_unsupported_postgresql_version_is_refused() -> None:
    """The fake server only completes the handshake, as PostgreSQL 13."""
    disconnected = asyncio.Event()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        (length, code) = struct.unpack("!II", await reader.readexactly(8))
        if code == 80877103:
            writer.write(b"N")
            (length, code) = struct.unpack("!II", await reader.readexactly(8))
        await reader.readexactly(length - 8)
        for body in (b"server_version\x0013.14\0", b"client_encoding\0UTF8\0", b"in_hot_standby\0off\0"):
            writer.write(b"S" + struct.pack("!I", len(body) + 4) + body)
        writer.write(b"R" + struct.pack("!II", 8, 0) + b"K" + struct.pack("!III", 12, 1, 1))
        writer.write(b"Z" + struct.pack("!I", 5) + b"I")
        try:
            await reader.read()
        finally:
            writer.close()
            disconnected.set()

    async def main() -> None:
        fake = await asyncio.start_server(greet, "127.0.0.1", 0)
        port = fake.sockets[0].getsockname()[1]
        try:
            assert "13.14" in await _refused(f"postgres://x:y@127.0.0.1:{port}/z", ServerTooOld)
            await wait_until_async(disconnected.is_set, "the candidate has disconnected")
        finally:
            fake.close()

    run(main())


def _trust(server: PostgresServer, role: str) -> None:
    """Let this role in without a password, as the small pooler needs it."""
    rules = Path(server.data_dir, "pg_hba.conf")
    rules.write_text(f"host all {role} 127.0.0.1/32 trust\n{rules.read_text()}")


def test_a_pooler_that_shares_sessions_is_refused(server: PostgresServer) -> None:
    async def main() -> None:
        admin = await connect(server)
        await admin.execute("CREATE ROLE pooled LOGIN SUPERUSER")
        _trust(server, "pooled")
        await admin.execute("SELECT pg_reload_conf()")
        election = new_election()
        async with SharingPooler(server.port) as pooler:
            message = await _refused(f"postgres://pooled@127.0.0.1:{pooler.port}/postgres", PoolerInTheWay, election)
            assert "pooler" in message
        halves = lock_halves(lock_key(election))
        held = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND classid::bigint = $1 AND objid::bigint = $2"
        await until_fetched(server, f"SELECT 1 WHERE NOT EXISTS ({held})", *halves, what="the lock is free")

    run(main())


def test_the_description_of_a_url_has_no_secrets() -> None:
    assert describe_url("postgres://me:secret@db:5432/app?x=y") == "PostgreSQL at db:5432/app"
    assert describe_url("postgres:///app") == "PostgreSQL at local socket/app"


def test_lock_keys_are_stable_and_of_64_bits() -> None:
    assert lock_key("default") == 5786011948913670921
    keys = {lock_key(f"e{i}") for i in range(1000)}
    assert len(keys) == 1000
    assert all(-(2**63) <= key < 2**63 for key in keys)
    high, low = lock_halves(-1)
    assert (high, low) == (2**32 - 1, 2**32 - 1)


async def _await(awaited: object) -> None:
    await awaited  # type: ignore[misc]
