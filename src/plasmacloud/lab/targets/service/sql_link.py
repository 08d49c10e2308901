"""A connection to a server that speaks PostgreSQL's protocol. Statements are sent one at a time and not retried."""

import asyncio
import contextlib
from typing import Any, Final

import asyncpg

from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.targets.service.replies import Reply

_ROLLED_BACK: Final = ("22", "23", "25", "42", "40001", "40P01")
"""SQLSTATE prefixes of errors that occur before the commit: bad data, a constraint, a standby, bad SQL, a conflict.

After a shutdown or a disk error, by contrast, the commit may already be in the WAL.
"""
_BROKEN: Final = (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError, asyncpg.PostgresConnectionError)


class SqlLink:
    """A lazily opened connection. ``setup`` is the statement that creates the table if it is missing."""

    def __init__(self, url: str, setup: str = "") -> None:
        self._url = url
        self._setup = setup
        self._connection: Any = None

    async def run(self, statement: str, *, timeout: float) -> Reply:
        """Run a statement and return the first column of its first row, if any. Raises `AttemptFailed`."""
        known = AttemptOutcome.NOT_EXECUTED
        try:
            async with asyncio.timeout(timeout):
                if self._connection is None or self._connection.is_closed():
                    self._connection = await asyncpg.connect(self._url, statement_cache_size=0)
                known = AttemptOutcome.UNKNOWN
                return Reply(0, _text(await self._fetch(statement)))
        except _BROKEN as error:
            self.drop()
            raise AttemptFailed(str(error) or f"no response within {timeout:g} s", known, answered=False) from None
        except asyncpg.PostgresError as error:
            refused = known is AttemptOutcome.NOT_EXECUTED or error.sqlstate.startswith(_ROLLED_BACK)
            return Reply(1, f"{error.sqlstate} {error}", refused=refused)
        except asyncio.CancelledError:
            self.drop()
            raise

    async def _fetch(self, statement: str) -> object:
        try:
            return await self._connection.fetchval(statement)
        except asyncpg.UndefinedTableError:
            if not self._setup:
                raise
        with contextlib.suppress(asyncpg.DuplicateTableError, asyncpg.UniqueViolationError):  # lost a race to create it
            await self._connection.execute(self._setup)
        return await self._connection.fetchval(statement)

    def drop(self) -> None:
        if self._connection is not None:
            self._connection.terminate()
            self._connection = None


def _text(value: object) -> str | None:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, bool):
        return str(value).lower()
    return None if value is None else str(value)
