"""One PostgreSQL server for each module; every test holds an election of its own."""

import asyncio
from collections.abc import Iterator

import pytest
from contest import new_server

from plasmacloud.base.errors import ConfigError
from plasmacloud.postgres import PostgresServer
from reachable_directories import open_to_other_users


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresServer]:
    directory = tmp_path_factory.mktemp("postgres")
    open_to_other_users(directory)
    try:
        server = new_server(directory)
    except ConfigError as error:
        pytest.skip(f"no PostgreSQL: {error}")
    try:
        asyncio.run(server.create())
        server.spawn()
        asyncio.run(server.ready())
        yield server
    finally:
        server.end()
