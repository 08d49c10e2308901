"""Runs the store migrations that are due, and records each completion in the store.

The records of completion are part of every snapshot, so a restored store gets exactly the migrations that it lacks.
"""

import asyncio
import itertools
import pkgutil
from collections.abc import Coroutine, Sequence
from typing import Any, Final

from plasmacloud import __version__
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import in_background
from plasmacloud.client import Client, ClientError, RequestRefused
from plasmacloud.control.cluster_level import RAISE_EVERY_S, advance, read_level
from plasmacloud.control.permissions import unless_denied
from plasmacloud.operations.migrations.steps import MIGRATIONS, Migration

COMPLETED: Final = store_keys.RELEASE + "migrations/"
"""Has one key for each completed migration, whose value is the release that ran it."""
_LOCK: Final = store_keys.RELEASE + "migrating"
_LOCK_TTL_S: Final = 10
_LOCK_WAIT_S: Final = 60.0
_CHECK_EVERY_S: Final = 60.0

log = get_logger("release")


async def pending_migrations(client: Client, migrations: Sequence[Migration] = MIGRATIONS) -> list[Migration]:
    """Return the migrations that this store has not completed. Raises `ClientError`."""
    completed = {kv.key.decode() for kv in await client.get(COMPLETED, prefix=True)}
    return [each for each in migrations if COMPLETED + each.name not in completed]


async def migrate(client: Client, migrations: Sequence[Migration] = MIGRATIONS) -> list[Migration]:
    """Run the migrations that the release level allows, and return those that must wait. Raises `PlasmaError`.

    A store user that is limited to one service's keys passes over the migrations of the other services.
    """
    if not (pending := await pending_migrations(client, migrations)):
        return []
    level = await read_level(client)
    for migration in itertools.takewhile(lambda each: each.level <= level, pending):
        with unless_denied():
            await _run(client, migration)
    return [each for each in pending if each.level > level]


async def _run(client: Client, migration: Migration) -> None:
    key = COMPLETED + migration.name
    if not (await client.get(migration.prefix, prefix=True, limit=1, keys_only=True)).kvs:
        await client.put(key, __version__)
        return
    # Concurrent runs would be correct. The lock only keeps every machine from doing the same work.
    async with client.lock(_LOCK, ttl_s=_LOCK_TTL_S, timeout=_LOCK_WAIT_S):
        if not (await client.get(key)).kvs:
            function = await asyncio.to_thread(pkgutil.resolve_name, migration.function)
            await function(client)
            await client.put(key, __version__)
            log.info("store migration completed", migration=migration.name)


async def keep_migrated(client: Client) -> None:
    """Run the migrations at startup, when the level has risen and after a restore, until cancelled."""
    reported = ""
    for attempt in itertools.count():
        is_complete = False
        try:
            with unless_denied():
                # A standalone API or identity server has no other server that would raise the level.
                if attempt % int(_CHECK_EVERY_S / RAISE_EVERY_S) == 1 and await pending_migrations(client):
                    await advance(client)
                is_complete = not await migrate(client)
        except Exception as error:
            is_outage = isinstance(error, ClientError) and not isinstance(error, RequestRefused)
            if str(error) != reported and not is_outage:  # The server itself reports an outage of the store.
                is_expected = isinstance(error, PlasmaError)
                log.error("store migration failed; retrying", problem=str(error), exc_info=not is_expected)
            reported = str(error)
        await asyncio.sleep(_CHECK_EVERY_S if is_complete else RAISE_EVERY_S)


async def with_migrations(client: Client, server: Coroutine[Any, Any, None]) -> None:
    """Run a server, and keep its store migrated meanwhile."""
    async with in_background(keep_migrated(client)):
        await server
