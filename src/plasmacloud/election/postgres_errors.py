"""Translation of PostgreSQL, asyncpg and network errors into election errors.

`MEANINGS` classifies errors by SQLSTATE (https://www.postgresql.org/docs/current/errcodes-appendix.html). Transient
errors become `ElectionUnavailable`, and errors that need an operator become `ElectionRefused`. Unlisted codes count as
transient, because retrying in vain does less harm than giving up for an unforeseen reason.
"""

from typing import NamedTuple
from urllib.parse import urlsplit

from plasmacloud.election.errors import (
    AccessDenied,
    ElectionError,
    ElectionRefused,
    ElectionUnavailable,
    MissingDatabase,
    MissingPrivileges,
    NoAnswer,
    NotPrimary,
    PoolerInTheWay,
    StoreFull,
)

_POOLER_HINT = (
    "connect directly to the server, or use a pool in session mode; session-level locks "
    "do not work when server sessions are shared"
)

_ENCODING_HINT = "use a UTF8 database, or names that its server_encoding can represent"


class Meaning(NamedTuple):
    """The error class and hint for an SQLSTATE."""

    kind: type[ElectionError]
    hint: str | None = None


MEANINGS: dict[str, Meaning] = {
    "28P01": Meaning(AccessDenied, "check the password; PGPASSWORD and ~/.pgpass are used if the URL has none"),
    "28000": Meaning(AccessDenied, "check the role's name, and the rules in the server's pg_hba.conf"),
    "3D000": Meaning(MissingDatabase, "create the database, or name another one in the URL"),
    "42501": Meaning(MissingPrivileges, "GRANT SELECT, INSERT, UPDATE on the election's tables to the role"),
    "53100": Meaning(StoreFull, "the server's disk is full: free some space; the election resumes automatically"),
    "53200": Meaning(StoreFull, "the server is out of memory"),
    "53300": Meaning(StoreFull, "raise max_connections, or end idle sessions"),
    "55P03": Meaning(
        ElectionUnavailable,
        "another transaction has locked the election's row: a stuck guarded write, or an epoch whose commit "
        "waits for a synchronous standby; see pg_stat_activity",
    ),
    "25006": Meaning(
        NotPrimary, "promote this server, name the primary in the URL, or turn off default_transaction_read_only"
    ),
    "22021": Meaning(ElectionRefused, _ENCODING_HINT),
    "22P05": Meaning(ElectionRefused, _ENCODING_HINT),
    "26000": Meaning(PoolerInTheWay, _POOLER_HINT),
    "42P05": Meaning(PoolerInTheWay, _POOLER_HINT),
}


def pooler_error(what: str) -> PoolerInTheWay:
    """Return the error for a pooler that shares server sessions. ``what`` describes the symptom."""
    return PoolerInTheWay(f"a connection pooler is in the way: {what}", hint=_POOLER_HINT)


def unreadable_url(where: str, error: Exception) -> ElectionRefused:
    """Return the error for an invalid URL, or for an unusable file that the URL refers to."""
    return ElectionRefused(f"{where}: {error}", hint="use postgres://user@host:5432/database")


def diagnose(error: BaseException, where: str) -> ElectionError:
    """Translate an exception from a PostgreSQL call into an `ElectionError`, or re-raise it if it is unknown.

    ``where`` describes the server and must not contain secrets.
    """
    from asyncpg import exceptions

    if isinstance(error, ElectionError):
        return error
    if isinstance(error, exceptions.ProtocolViolationError) and "startup parameter" in str(error):
        return pooler_error(str(error))
    if isinstance(error, exceptions.PostgresError):
        meaning = MEANINGS.get(error.sqlstate or "", Meaning(ElectionUnavailable))
        if meaning.kind is PoolerInTheWay:  # drop asyncpg's own advice, which would only hide the problem
            return pooler_error(str(error).partition("\n")[0])
        return meaning.kind(f"{where}: {error}", hint=meaning.hint)
    if isinstance(error, exceptions.TargetServerAttributeNotMatched):
        return NotPrimary(
            f"{where}: the server is a standby, not a primary, and does not accept writes", hint=MEANINGS["25006"].hint
        )
    if isinstance(error, ConnectionRefusedError):
        return ElectionUnavailable(f"{where}: connection refused", hint="start the server, or check host and port")
    if isinstance(error, TimeoutError):
        return NoAnswer(f"{where}: timed out", hint="check the network and the server")
    if isinstance(error, exceptions.InternalClientError | AttributeError):
        # If the server ends a session between two steps of a call, asyncpg's protocol object is missing or in an
        # unexpected state.
        return ElectionUnavailable(f"{where}: the session ended in the middle of a call")
    if isinstance(error, exceptions.InterfaceError | OSError):
        return ElectionUnavailable(f"{where}: {str(error) or type(error).__name__}")
    raise error


def describe_url(url: str) -> str:
    """Describe the server and database of a URL, omitting the user and password."""
    parts = urlsplit(url)
    hosts = parts.netloc.rpartition("@")[2] or "local socket"
    return f"PostgreSQL at {hosts}{parts.path}"
