"""Streaming replication: creating a standby, making it synchronous, promoting it, and rewinding the old primary.

With a synchronous standby (``synchronous_standby_names``), every commit waits for it. Without one, a promoted standby
can lack commits that the old primary acknowledged.
"""

import asyncio
import re
import time

from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.server import SUPERUSER, PostgresServer

PROMOTE_TIMEOUT_S = 30.0
_POLL_S = 0.01
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


async def copy_from(primary: PostgresServer, standby: PostgresServer) -> None:
    """Clone the running ``primary`` into the directory of ``standby``, configured to follow it.

    The standby connects under the name that `require_synchronous` uses.
    """
    standby.make_directory()
    standby.adopt_password(primary)
    standby.settings["cluster_name"] = standby_name(standby)
    arguments = ["-D", str(standby.data_dir), "-d", _conninfo(primary, standby), "-R", "-X", "stream"]
    await standby.run_program("pg_basebackup", *arguments, "-c", "fast", "--no-sync")


def standby_name(server: PostgresServer) -> str:
    """Return the name under which the primary knows a standby: letters, digits and underscores."""
    return re.sub(r"[^A-Za-z0-9_]", "_", server.name)


async def require_synchronous(primary: PostgresServer, *standbys: PostgresServer) -> None:
    """Make commits on ``primary`` wait for the first available of ``standbys``, or for none if none is given.

    Returns once a new session sees the setting.
    """
    names = [standby_name(standby) for standby in standbys]
    assert all(_NAME.fullmatch(name) for name in names)
    value = f"FIRST 1 ({', '.join(names)})" if names else ""
    session = await primary.connect(timeout=10.0)
    try:
        await session.execute("SET synchronous_commit = local")  # must not wait for a standby that is not there
        await session.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{value}'")
        await session.execute("SELECT pg_reload_conf()")
    finally:
        session.terminate()
    deadline = time.monotonic() + 10.0
    while (await primary.fetch("SHOW synchronous_standby_names"))[0][0] != value:
        if time.monotonic() >= deadline:
            raise PostgresError(f"{primary.name} did not apply synchronous_standby_names")


async def promote(standby: PostgresServer, *, timeout: float = PROMOTE_TIMEOUT_S) -> None:
    """Promote a running standby. Raises `PostgresError` if it is not promoted in time.

    This polls instead of waiting inside ``pg_promote``: a waiting session holds a snapshot, which delays replaying a
    vacuum from the old primary by ``max_standby_streaming_delay`` (30 s).
    """
    deadline = time.monotonic() + timeout
    if await standby.fetch("SELECT pg_promote(false)", timeout=timeout) != [(True,)]:
        raise PostgresError(f"pg_promote() failed on {standby.name}")
    while (await standby.fetch("SELECT pg_is_in_recovery()"))[0][0]:
        if time.monotonic() >= deadline:
            raise PostgresError(f"{standby.name} was not promoted within {timeout:g} s")
        await asyncio.sleep(_POLL_S)


async def rewind_to(old_primary: PostgresServer, new_primary: PostgresServer) -> None:
    """Turn a stopped former primary into a standby of the new one, discarding commits that only it has."""
    if old_primary.running:
        raise PostgresError(f"{old_primary.name} is running and cannot be rewound", hint="stop it first")
    await new_primary.execute("CHECKPOINT")  # pg_rewind of PostgreSQL 15 sees the old timeline until then
    old_primary.adopt_password(new_primary)
    old_primary.settings["cluster_name"] = standby_name(old_primary)
    arguments = ["-D", str(old_primary.data_dir), f"--source-server={_conninfo(new_primary, old_primary)}"]
    await old_primary.run_program("pg_rewind", *arguments, "--write-recovery-conf", "--no-sync")


async def timeline(server: PostgresServer) -> int:
    """Return a primary's current timeline. Raises `PostgresError` on a standby."""
    if (await server.fetch("SELECT pg_is_in_recovery()"))[0][0]:
        raise PostgresError(f"{server.name} is a standby and writes no WAL of its own")
    rows = await server.fetch("SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)")
    return int(rows[0][0], 16)


def _conninfo(server: PostgresServer, reader: PostgresServer) -> str:
    """Return the connection string from ``reader`` to ``server``, using the reader's password file."""
    passfile = str(reader.passfile).replace("\\", r"\\").replace("'", r"\'")
    return (
        f"host={server.host} port={server.port} user={SUPERUSER} dbname=postgres "
        f"application_name={standby_name(reader)} passfile='{passfile}'"
    )
