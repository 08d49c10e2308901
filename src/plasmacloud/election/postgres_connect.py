"""Connection setup for all of an election's PostgreSQL sessions: host selection and session settings.

A session inherits settings from the server, the database, the role and the URL, and some of them break the election.
With ``synchronous_commit = off``, for example, a crash can undo a confirmed commit, and an epoch is issued twice. Each
session therefore sets what it relies on (`RELIED_ON`) and reports any setting that it cannot change. The settings are
applied after connecting, because poolers reject startup parameters that they do not know.

If the URL lists several hosts, the first primary that responds is used. An unresponsive host does not block the others.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from plasmacloud.base.staggered_race import AllFailed, first_of
from plasmacloud.election.errors import (
    ElectionError,
    ElectionRefused,
    ElectionUnavailable,
    NoAnswer,
    NotPrimary,
    ReadOnly,
    ServerTooOld,
)
from plasmacloud.election.fencing import TRANSACTION_TIMEOUT_MAJOR
from plasmacloud.election.postgres_errors import describe_url, diagnose, unreadable_url

OLDEST_MAJOR = 14

RELIED_ON = {
    "synchronous_commit": "on",  # confirmed commits survive a crash and are on the synchronous standbys
    "default_transaction_isolation": "read committed",  # stricter levels fail on concurrent writes
    "client_min_messages": "warning",  # a commit that no standby confirmed only produces a warning
    "row_security": "off",  # fail instead of silently hiding rows
    "lock_timeout": "0",
    "statement_timeout": "0",
    "idle_session_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "exit_on_error": "off",  # an error such as a lock timeout must not end the session
    "client_encoding": "UTF8",
    "standard_conforming_strings": "on",
    "default_table_access_method": "heap",  # new tables must support row locks
    "client_connection_check_interval": "250ms",  # the server notices that a waiting client is gone
    "tcp_keepalives_idle": "1",
    "tcp_keepalives_interval": "1",
    "tcp_keepalives_count": "2",
}
"""Default settings of every session. ``transaction_timeout`` is also disabled on servers that have it."""

_CHECK = """
SELECT current_setting('session_replication_role') AS replication_role,
       current_setting('default_transaction_read_only') AS read_only
"""
# invalid value, missing privilege, unknown or unchangeable setting
_NOT_SETTABLE = ("22023", "42501", "42704", "55P02")


async def connect(
    url: str, *, name: str, timeout_s: float, settings: Mapping[str, str] | None = None, writes: bool = True
) -> Any:
    """Open an asyncpg connection that appears as ``name`` in ``pg_stat_activity``.

    ``settings`` extend or override `RELIED_ON`. With ``writes``, only a writable primary is accepted. Failures raise
    `ElectionError`, which is an `ElectionRefused` only if every host refuses permanently.
    """
    try:
        hosts = split_hosts(url)
    except ValueError as error:
        raise unreadable_url("invalid database URL", error) from error
    wanted = {**RELIED_ON, **(settings or {}), "application_name": name}
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    attempts = [partial(_open, alone, wanted, writes, deadline_s) for _, alone in hosts or [("", url)]]
    try:
        return await first_of(attempts, lambda connection: connection.terminate())
    except AllFailed as failure:
        found = _together(failure.errors)
        raise found from found.__cause__ or failure


def split_hosts(url: str) -> list[tuple[str, str]]:
    """Return ``(host:port, single-host URL)`` for each host in a backend URL."""
    parts = urlsplit(url)
    user, at, hosts = parts.netloc.rpartition("@")
    kept = urlencode([(k, v) for k, v in parse_qsl(parts.query) if k != "target_session_attrs"])
    return [
        (host, urlunsplit((parts.scheme, f"{user}{at}{host}", parts.path, kept, "")))
        for host in hosts.split(",")
        if host
    ]


async def _open(url: str, wanted: Mapping[str, str], writes: bool, deadline_s: float) -> Any:
    """Connect to one host and apply the settings. Failures raise `ElectionError`."""
    import asyncpg

    where, connection = describe_url(url), None
    try:
        async with asyncio.timeout_at(deadline_s):
            connection = await asyncpg.connect(
                url,
                timeout=None,
                target_session_attrs="primary" if writes else "any",
                server_settings={"application_name": wanted["application_name"]},
            )
            await _settle(connection, wanted, where, writes=writes)
            return connection
    except BaseException as error:
        if connection is not None:
            connection.terminate()
        if isinstance(error, ValueError):  # includes asyncpg's errors for an invalid URL
            raise unreadable_url(where, error) from error
        if isinstance(error, Exception):
            raise diagnose(error, where) from error
        raise


async def _settle(connection: Any, wanted: Mapping[str, str], where: str, *, writes: bool) -> None:
    """Check the server version, apply the session settings and, with ``writes``, reject a read-only server."""
    major = connection.get_server_version().major
    if major < OLDEST_MAJOR:
        version = connection.get_settings().server_version
        raise ServerTooOld(
            f"{where} is PostgreSQL {version}; an election needs {OLDEST_MAJOR} or later, "
            "which can end the session of a frozen leader",
            hint="upgrade the server, or use an etcd backend",
        )
    limit = {"transaction_timeout": "0"} if major >= TRANSACTION_TIMEOUT_MAJOR else {}
    await _set(connection, {**limit, **wanted}, where)
    found = await connection.fetchrow(_CHECK)
    if found["replication_role"] != "origin":  # otherwise the trigger that enforces holds would not fire
        await _set(connection, {"session_replication_role": "origin"}, where)
    if writes and found["read_only"] == "on":
        raise ReadOnly(
            f"{where}: the server is read-only: default_transaction_read_only is on",
            hint="it is set for the role, the database or the server, perhaps because a disk is nearly full; the "
            "election resumes automatically once it is turned off",
        )


async def _set(connection: Any, wanted: Mapping[str, str], where: str) -> None:
    from asyncpg import PostgresError

    quoted = {name: value.replace("'", "''") for name, value in wanted.items()}
    try:
        await connection.execute("; ".join(f"SET {name} = '{value}'" for name, value in quoted.items()))
    except PostgresError as error:
        if error.sqlstate not in _NOT_SETTABLE:
            raise
        raise ElectionRefused(
            f"{where}: a setting that elections rely on cannot be set: {error}",
            hint="reset it for the role and the database (ALTER ROLE … RESET …), or allow the role to set it",
        ) from error


def _together(errors: Sequence[Exception]) -> Exception:
    """Combine the errors of all hosts. The result is permanent only if every host's error is permanent."""
    if len(errors) == 1:
        return errors[0]
    for error in errors:
        if not isinstance(error, ElectionError):
            return error
    passing = [error for error in errors if not isinstance(error, ElectionRefused)]
    if not passing:
        return errors[0]
    text = "; ".join(dict.fromkeys(map(str, errors)))
    hint = getattr(passing[0], "hint", None)
    if any(isinstance(error, NoAnswer) for error in errors):
        return NoAnswer(text, hint=hint)
    standbys = all(isinstance(error, NotPrimary) for error in errors)
    return NotPrimary(text, hint=hint) if standbys else ElectionUnavailable(text, hint=hint)
