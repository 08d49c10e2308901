"""A missing prepared statement is diagnosed as a connection pooler, without asyncpg's advice to disable its cache."""

import asyncpg
import pytest

from plasmacloud.election.errors import PoolerInTheWay
from plasmacloud.election.postgres_errors import diagnose


@pytest.mark.parametrize(
    "kind", [asyncpg.InvalidSQLStatementNameError, asyncpg.DuplicatePreparedStatementError], ids=["26000", "42P05"]
)
def test_a_prepared_statement_error_is_diagnosed_as_a_pooler(kind: type[asyncpg.PostgresError]) -> None:
    error = kind('prepared statement "__asyncpg_stmt_7__" does not exist\nHINT: set statement_cache_size to 0')
    found = diagnose(error, "PostgreSQL at db:5432/x")
    assert isinstance(found, PoolerInTheWay)
    assert str(found) == ('a connection pooler is in the way: prepared statement "__asyncpg_stmt_7__" does not exist')
    assert "session mode" in (found.hint or "")
