"""The list of store migrations, its runner, and the conversion of records."""

import pkgutil

import msgspec
import pytest

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.control.record_migration import migrate_records
from plasmacloud.operations.migrations.runner import COMPLETED, migrate, pending_migrations
from plasmacloud.operations.migrations.steps import MIGRATIONS, Migration
from support.memory_store import MemoryClient, asynchronous


class Item(msgspec.Struct, frozen=True):
    size: int = 0


async def give_sizes(client):
    await migrate_records(client, "/items/", Item, lambda _key, item: None if item.size else Item(size=1))


async def fail_while_broken(client):
    if (await client.get("/broken")).kvs:
        raise PlasmaError("broken")


STEPS = (
    Migration("first", PREVIOUS_LEVEL, "/items/", f"{__name__}:fail_while_broken"),
    Migration("second", LEVEL, "/items/", f"{__name__}:give_sizes"),
    Migration("nothing-to-convert", LEVEL, "/empty/", "no.such.module:function"),
)


def test_every_migration_has_a_function_a_unique_name_and_its_place():
    assert all(callable(pkgutil.resolve_name(each.function)) for each in MIGRATIONS)
    assert len({each.name for each in MIGRATIONS}) == len(MIGRATIONS)
    levels = [each.level for each in MIGRATIONS]
    assert levels == sorted(levels)
    assert levels[-1] <= LEVEL


@asynchronous
async def test_migrations_wait_for_their_level_run_once_and_run_again_after_a_restore():
    async with MemoryClient() as client:
        await client.put("/items/a", '{"later":true}')
        await client.put("/items/damaged", "{")
        assert await migrate(client, STEPS) == list(STEPS[1:])
        assert (await client.get("/items/a")).first.value == b'{"later":true}'

        await client.put(LEVEL_KEY, str(LEVEL))
        assert await migrate(client, STEPS) == []
        assert (await client.get("/items/a")).first.value == b'{"size":1,"later":true}'

        revision = (await client.put("/items/b", "{}")).header.revision
        await migrate(client, STEPS)
        assert (await client.get("/items/b")).header.revision == revision

        await client.delete(COMPLETED, prefix=True)
        await migrate(client, STEPS)
        assert (await client.get("/items/b")).first.value == b'{"size":1}'


@asynchronous
async def test_a_failed_migration_stays_pending_and_holds_back_the_later_ones():
    async with MemoryClient() as client:
        for key, value in ((LEVEL_KEY, str(LEVEL)), ("/items/a", "{}"), ("/broken", "")):
            await client.put(key, value)
        with pytest.raises(PlasmaError, match="broken"):
            await migrate(client, STEPS)
        assert await pending_migrations(client, STEPS) == list(STEPS)

        await client.delete("/broken")
        await migrate(client, STEPS)
        assert await pending_migrations(client, STEPS) == []


@asynchronous
async def test_a_record_that_changes_during_its_conversion_keeps_the_change():
    client = MemoryClient()
    await client.put("/items/a", "{}")
    client.before_write(lambda: MemoryClient(client).put("/items/a", '{"later":true}'))
    await give_sizes(client)
    assert (await client.get("/items/a")).first.value == b'{"size":1,"later":true}'
