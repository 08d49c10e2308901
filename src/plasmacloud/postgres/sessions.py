"""Connections to a server, with failures classified as retryable or permanent."""

import asyncio
from typing import Any

import asyncpg

from plasmacloud.postgres.errors import PostgresError

SESSION_FAILURES = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
"""The exceptions of a failed server, network or session; ``OSError`` includes ``TimeoutError``. asyncpg raises
``InternalClientError`` when a session ends in the middle of a call, or when no host has the requested role.
"""


class NotReady(PostgresError):
    """The server is unreachable, starting, stopping or recovering; a retry may succeed."""


async def open_session(url: str, *, timeout: float, passfile: str | None = None) -> Any:
    """Connect once; returns an asyncpg connection. ``timeout`` in seconds.

    Raises `NotReady` where a later attempt may succeed, `PostgresError` where it will not.
    """
    try:
        return await asyncpg.connect(
            url, timeout=timeout, passfile=passfile, server_settings={"application_name": "plasma"}
        )
    except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
        raise NotReady(str(error) or type(error).__name__) from error
    except (
        asyncpg.CannotConnectNowError,
        asyncpg.TooManyConnectionsError,
        asyncpg.ConnectionDoesNotExistError,
    ) as error:
        raise NotReady(str(error)) from error
    except (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidPasswordError) as error:
        raise PostgresError(f"the server rejected the login: {error}", hint="check user and password") from error
    except asyncpg.InvalidCatalogNameError as error:
        raise PostgresError(f"{error}", hint="create the database, or name another") from error
    except asyncpg.InternalClientError as error:
        raise NotReady(str(error)) from error
    except asyncpg.PostgresError as error:
        raise PostgresError(f"the server rejected the connection: {error}") from error
    except (asyncpg.InterfaceError, ValueError) as error:
        raise PostgresError(f"cannot use the connection settings: {error}") from error


async def ask(session: Any, statement: str, *arguments: object, timeout: float) -> list[tuple[Any, ...]]:
    """Run one query and return its rows. Every failure raises `PostgresError`."""
    try:
        return [tuple(row) for row in await session.fetch(statement, *arguments, timeout=timeout)]
    except SESSION_FAILURES as error:
        raise _explained(error, timeout) from error


async def command(session: Any, statement: str, *, timeout: float) -> str:
    """Run one statement; returns its command tag. Raises `PostgresError` for everything that goes wrong."""
    try:
        return str(await session.execute(statement, timeout=timeout))
    except SESSION_FAILURES as error:
        raise _explained(error, timeout) from error


def _explained(error: BaseException, timeout: float) -> PostgresError:
    if isinstance(error, TimeoutError):
        return PostgresError(f"no answer within {timeout:g} s")
    return PostgresError(str(error) or type(error).__name__)
