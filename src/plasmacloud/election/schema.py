"""The election tables, which live in the first schema of the session's ``search_path``.

=====================  ===============================================================================
leadership_state       one row per election with its newest epoch and holder; fencing locks this row
leader_epochs          one row per epoch, without gaps: holder, start, end, and how it ended
ha_audit               append-only log of operator actions
quorum_transitions     when the quorum's health changed, and why
ha_probe               keys and values for end-to-end checks, written with fencing
election_schema        the schema version
=====================  ===============================================================================

Several elections can share the tables. They are created in one transaction under an advisory lock, so servers can start
concurrently. If the role is not allowed to create tables, an administrator can run `DDL` instead.
"""

from typing import Any

from plasmacloud.election.errors import ElectionRefused, MissingPrivileges
from plasmacloud.election.lock_key import lock_key

VERSION = 1

DDL = """
CREATE TABLE IF NOT EXISTS leadership_state (
    election text PRIMARY KEY,
    timeline bigint NOT NULL DEFAULT 0,
    epoch bigint NOT NULL DEFAULT 0,
    holder_id text NOT NULL DEFAULT '',
    lock_pid integer NOT NULL DEFAULT 0, -- of the server process that holds the lock for the holder
    acquired_at timestamptz
);
CREATE TABLE IF NOT EXISTS leader_epochs (
    election text NOT NULL,
    epoch bigint NOT NULL,
    timeline bigint NOT NULL,
    holder_id text NOT NULL,
    acquired_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    resigned_at timestamptz,
    notes text NOT NULL DEFAULT '',
    PRIMARY KEY (election, epoch)
);
CREATE TABLE IF NOT EXISTS ha_audit (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at timestamptz NOT NULL DEFAULT clock_timestamp(),
    election text NOT NULL,
    node_id text NOT NULL,
    operator text NOT NULL,
    action text NOT NULL,
    outcome text NOT NULL,
    details jsonb NOT NULL DEFAULT '{}'
);
CREATE TABLE IF NOT EXISTS quorum_transitions (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at timestamptz NOT NULL DEFAULT clock_timestamp(),
    election text NOT NULL,
    node_id text NOT NULL,
    from_health text NOT NULL,
    to_health text NOT NULL,
    reason text NOT NULL
);
CREATE TABLE IF NOT EXISTS ha_probe (
    key text PRIMARY KEY,
    value text NOT NULL,
    timeline bigint NOT NULL,
    epoch bigint NOT NULL,
    version bigint NOT NULL DEFAULT 1,
    written_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE TABLE IF NOT EXISTS election_schema (
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

CREATE OR REPLACE FUNCTION ha_audit_is_append_only() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'ha_audit is append-only: % is refused', TG_OP USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE OR REPLACE TRIGGER ha_audit_append_only
    BEFORE UPDATE OR DELETE OR TRUNCATE ON ha_audit
    FOR EACH STATEMENT EXECUTE FUNCTION ha_audit_is_append_only();

-- Waits in the queue for at most lock_timeout. Giving up is no error of the session: it happens twice a second in every
-- waiter, and an error that escaped would each time be a line in the server's log. The lock outlives the transaction,
-- and the error: it may have been granted in the very moment in which the time was over.
CREATE OR REPLACE FUNCTION leadership_wait(lock_key bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_lock(lock_key);
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN EXISTS (
        SELECT FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND granted AND pid = pg_backend_pid()
        AND objsubid = 1 AND classid::bigint = (lock_key >> 32) & 4294967295 AND objid::bigint = lock_key & 4294967295);
END $$;

INSERT INTO election_schema (version) VALUES (1) ON CONFLICT DO NOTHING;
"""
"""Idempotent SQL that creates the schema. It has several statements, so send it as plain text (``psql -f``)."""

_NEEDS = (
    ("leadership_state", "SELECT, INSERT, UPDATE"),
    ("leader_epochs", "SELECT, INSERT, UPDATE"),
    ("ha_audit", "SELECT, INSERT"),
    ("quorum_transitions", "SELECT, INSERT"),
    ("ha_probe", "SELECT, INSERT, UPDATE"),
)
_CONTENDER_NEEDS = (
    ("election_schema", "SELECT"),
    ("election_contenders", "SELECT, INSERT, UPDATE"),
    ("election_holds", "SELECT, INSERT, UPDATE, DELETE"),
)
_ELSEWHERE = """
SELECT format('%I.%I', nspname, relname) AS name, quote_ident(nspname) AS schema
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = 'leadership_state' AND relkind IN ('r', 'p')
  AND has_schema_privilege(pg_namespace.oid, 'USAGE') AND has_table_privilege(pg_class.oid, 'SELECT')
"""
_CREATION_KEY = lock_key("election schema")


def administrators_sql(role: str) -> str:
    """Return the SQL that an administrator runs once, so that servers and candidates need no CREATE privilege.

    It grants ``role`` the minimum privileges. ``pg_monitor`` is not included, because only servers that count replicas
    (``--min-sync-replicas``) need it.
    """
    from plasmacloud.election import participants

    name = '"' + role.replace('"', '""') + '"'
    grants = "".join(f"GRANT {rights} ON {table} TO {name};\n" for table, rights in (*_NEEDS, *_CONTENDER_NEEDS))
    return f"BEGIN;\n{DDL}\n{participants.DDL}\n{grants}COMMIT;\n"


async def ensure_schema(connection: Any, election: str) -> None:
    """Create the tables and the election's row if they are missing.

    The asyncpg connection must not be in a transaction. Raises `MissingPrivileges` if the role can neither use nor
    create the tables, and `ElectionRefused` if a newer release created them. Errors from asyncpg propagate.
    """
    if await _version(connection) < VERSION:
        await _check_search_path(connection, election)
        await _create(connection)
    found = await _version(connection)
    if found > VERSION:
        raise ElectionRefused(
            f"the election tables have version {found}, but this release supports version {VERSION}",
            hint="upgrade plasmacloud; newer servers may already be running in this election",
        )
    await _check_privileges(connection)
    await connection.execute("INSERT INTO leadership_state (election) VALUES ($1) ON CONFLICT DO NOTHING", election)


async def _version(connection: Any) -> int:
    """Return the schema version, or 0 if the tables do not exist."""
    if await connection.fetchval("SELECT to_regclass('election_schema') IS NULL"):
        return 0
    from asyncpg.exceptions import InsufficientPrivilegeError

    try:
        return int(await connection.fetchval("SELECT coalesce(max(version), 0) FROM election_schema"))
    except InsufficientPrivilegeError as error:
        raise _missing(str(error)) from error


async def _check_search_path(connection: Any, election: str) -> None:
    """Refuse a ``search_path`` that misses the election's existing tables.

    A single row issues all epochs of an election. Such a session would create a second row that restarts the numbering,
    while the lock is shared by the whole database.
    """
    for row in await connection.fetch(_ELSEWHERE):
        if await connection.fetchval("SELECT to_regclass('leadership_state') = to_regclass($1::text)", row["name"]):
            continue  # another server has just created the table on the search path
        if await connection.fetchval(f"SELECT EXISTS (SELECT FROM {row['name']} WHERE election = $1)", election):
            path = await connection.fetchval("SELECT current_setting('search_path')")
            raise ElectionRefused(
                f"search_path ({path}) does not include {row['name']}, which has the epochs of {election!r}",
                hint=f"ALTER ROLE … SET search_path = {row['schema']}, for every role in the election",
            )


async def _create(connection: Any) -> None:
    from asyncpg.exceptions import InsufficientPrivilegeError, InvalidSchemaNameError

    try:
        async with connection.transaction():
            await connection.execute(f"SELECT pg_advisory_xact_lock({_CREATION_KEY})")
            await connection.execute(DDL)
    except InvalidSchemaNameError as error:
        raise ElectionRefused(
            f"search_path names no schema for the election's tables: {error}",
            hint="ALTER ROLE … SET search_path = …, for every role in the election",
        ) from error
    except InsufficientPrivilegeError as error:
        raise _missing(str(error)) from error


async def _check_privileges(connection: Any) -> None:
    for table, privileges in _NEEDS:
        if await connection.fetchval("SELECT row_security_active($1)", table):
            raise ElectionRefused(
                f"row-level security hides rows of {table} from the role",
                hint=f"ALTER TABLE {table} DISABLE ROW LEVEL SECURITY, for each of the election's tables; or give the "
                "role BYPASSRLS",
            )
        for privilege in privileges.split(", "):
            if not await connection.fetchval("SELECT has_table_privilege($1, $2)", table, privilege):
                raise _missing(f"no {privilege} on table {table}")


def _missing(what: str) -> MissingPrivileges:
    return MissingPrivileges(
        f"the database role lacks privileges for the election: {what}",
        hint="allow the role to create tables (GRANT CREATE ON SCHEMA public TO …), or have an administrator run "
        "the output of `plasma election schema --role ROLE`",
    )
