"""An externally managed PostgreSQL server, given by its URL. It is probed, but never started or stopped."""

from urllib.parse import urlsplit, urlunsplit

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.postgres.binaries import OLDEST_MAJOR
from plasmacloud.postgres.errors import PostgresError, PostgresUnavailable
from plasmacloud.postgres.sessions import NotReady, open_session

SCHEMES = ("postgres", "postgresql")


class ExternalServer(msgspec.Struct, frozen=True):
    """The result of probing a server. ``in_recovery`` means that it is a read-only standby."""

    url: str
    version: str
    in_recovery: bool

    def __str__(self) -> str:
        return f"PostgreSQL {self.version} at {without_password(self.url)}"


def without_password(url: str) -> str:
    parts = urlsplit(url)
    if parts.password is None:
        return url
    user, at, host = parts.netloc.rpartition("@")
    return urlunsplit(parts._replace(netloc=f"{user.partition(':')[0]}:***{at}{host}"))


async def probe_external(url: str, *, timeout: float = 5.0) -> ExternalServer:
    """Connect once and check the server's version and role.

    Raises `ConfigError` for an invalid URL, `PostgresUnavailable` if the server is unreachable or too old, and
    `PostgresError` if it rejects the connection.
    """
    if urlsplit(url).scheme not in SCHEMES:
        raise ConfigError(f"{url!r} is not the URL of a PostgreSQL server", hint="postgres://USER@HOST:PORT/DATABASE")
    shown = without_password(url)
    try:
        session = await open_session(url, timeout=timeout)
    except NotReady as error:
        raise PostgresUnavailable(f"no PostgreSQL answers at {shown}: {error}", hint="is it running?") from error
    except PostgresError as error:
        raise PostgresError(f"{shown}: {error}", hint=error.hint) from error
    try:
        number, version, standby = await session.fetchrow(
            "SELECT current_setting('server_version_num')::int, split_part(current_setting('server_version'), ' ', 1), "
            "pg_is_in_recovery()"
        )
    finally:
        session.terminate()
    if number // 10_000 < OLDEST_MAJOR:
        raise PostgresUnavailable(f"{shown} is PostgreSQL {version}", hint=f"version {OLDEST_MAJOR} or newer is needed")
    return ExternalServer(url, version, standby)
