"""Code that loads keys and then watches them misses no write, whenever that write comes."""

import asyncio
import contextlib
from unittest import mock

import pytest
from client_calls import run_with_client

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client.transfer.source import StoreOrigin
from plasmacloud.client.transfer.store_copy import StoreCopy
from plasmacloud.client.watch import Watch
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.sites.outbox import Pending
from plasmacloud.lightningstor.sites.workers import OutboxWorkers
from support.memory_store import MemoryClient
from support.races import each_race
from support.wait import DEADLINE_S, wait_until_async

PREFIX = records.outbox_key("bucket")


@contextlib.asynccontextmanager
async def running(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        await cancel_all(task)


@contextlib.asynccontextmanager
async def mirror(client):
    async with client.mirror([PREFIX]) as keys:
        yield lambda name: PREFIX.decode() + name in keys.view


@contextlib.asynccontextmanager
async def outbox(client):
    workers = OutboxWorkers(Catalog(client, "s1"), "bucket", mock.AsyncMock())
    async with running(workers.run()):
        yield workers.is_active


@contextlib.asynccontextmanager
async def store_copy(client):
    copy = StoreCopy(StoreOrigin(client), target := MemoryClient(), prefix=PREFIX, leased=False)
    await copy.copy()
    async with mirror(target) as knows, running(copy.follow()):
        yield knows


@pytest.mark.parametrize("follower", [mirror, outbox, store_copy])
def test_a_write_during_the_load_is_not_missed(store, monkeypatch, follower):
    is_watching, create = asyncio.Event(), Watch._create

    async def create_and_report(*arguments):
        await create(*arguments)
        is_watching.set()

    async def scenario(client):
        async def put(name="rival"):
            await client.put(PREFIX + name.encode(), records.pack(Pending()))

        for race in each_race():
            await client.delete(PREFIX, prefix=True)
            await put("first")
            is_watching.clear()
            async with contextlib.AsyncExitStack() as stack:
                with race.against(client, put):
                    knows = await stack.enter_async_context(follower(client))
                    await asyncio.wait_for(is_watching.wait(), DEADLINE_S)
                await put("last")
                await wait_until_async(lambda knows=knows: knows("last"))
                assert (knows("first"), knows("rival")) == (True, race.has_rival_run)

    monkeypatch.setattr(Watch, "_create", create_and_report)
    run_with_client(store, scenario)
