"""A store that has gone back in time gets one new ID, and a storage server forgets the writes that it has lost."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from plasmacloud.sim.cloud.store_client import StoreClient
from plasmacloud.vmc.model.records import COPIES
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.model.store_identity import ROLLBACK_MARK, RollbackMarker, read_store_id
from plasmacloud.vmc.storage.builtin.server.serials import Serials
from plasmacloud.vmc.storage.shared.disks.record_view import RecordView
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running


@in_virtual_time
async def test_each_rollback_is_marked_once_however_many_clients_notice_it():
    client = VirtualClient()
    copy, ids = client.store.backup(), {await read_store_id(client)}
    async with running(RollbackMarker(client).run()), running(RollbackMarker(StoreClient(client.store)).run()):
        for _ in range(2):
            client.write("lost", b"")
            await asyncio.sleep(10)
            client.store.put_back(copy)
            await asyncio.sleep(10)
            assert (await client.get(ROLLBACK_MARK)).first.version == 1
            ids.add(await read_store_id(client))
    assert len(ids) == 3


@in_virtual_time
async def test_the_return_to_the_store_from_before_a_restore_is_marked():
    client = VirtualClient()
    copy, first = client.store.backup(), await read_store_id(client)
    async with running(RollbackMarker(client).run()):
        for go_back, is_marked in ((client.store.restore, False), (client.store.put_back, True)):
            await asyncio.sleep(10)
            go_back(copy)
            await asyncio.sleep(10)
            assert await read_store_id(client) != first
            assert bool((await client.get(ROLLBACK_MARK)).first) == is_marked


@in_virtual_time
async def test_a_mirror_follows_a_restore_that_skips_no_revision():
    client = VirtualClient()
    async with client.mirror([COPIES]) as mirror:
        await asyncio.sleep(1)
        client.store.restore(client.store.backup(), bump_revision=0)
        await asyncio.sleep(10)
        assert mirror.cluster_id == await read_store_id(client) == client.store.store_id


@in_virtual_time
async def test_a_server_that_was_down_notices_the_return_to_the_store_from_before_a_restore(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{Serials.__module__}.in_thread", AsyncMock(side_effect=lambda call, *given: call(*given)))
    client = VirtualClient()

    async def run_server(serial):
        serials = Serials(client, "a", {}, tmp_path / "receipt")
        await serials.check()
        serials._local = lambda: {"disk": serial}
        await serials.advance()
        return bool((await client.get(ROLLBACK_MARK)).first)

    assert not await run_server(1)
    client.store.restore(former := client.store.backup())
    assert not await run_server(2)
    client.store.put_back(former)
    assert await run_server(3)


@pytest.mark.parametrize("is_put_back", [False, True])
@in_virtual_time
async def test_a_server_notices_a_rollback_that_happened_while_it_was_down(tmp_path, monkeypatch, is_put_back):
    monkeypatch.setattr(f"{Serials.__module__}.in_thread", asyncio.to_thread)
    client = VirtualClient()
    copy, before = client.store.backup(), await read_store_id(client)
    serials = Serials(client, "a", {}, tmp_path / "receipt")
    await serials.check()
    serials._local = lambda: {"disk": 1}
    await serials.advance()
    if is_put_back:
        client.store.put_back(copy)
    for _ in range(5):
        client.write("other", b"")
    await Serials(client, "a", {}, tmp_path / "receipt").check()
    assert (await read_store_id(client) != before) == is_put_back


@in_virtual_time
async def test_a_lost_write_does_not_outrank_the_reloaded_mirror():
    key, (old, lost) = COPIES + "db-1", (Copies(vm="db", uuid="1", pool="p", epoch=n, server="a") for n in (1, 2))
    client = VirtualClient({key: old})
    copy, records = client.store.backup(), RecordView(client, None)
    async with client.mirror([COPIES]) as records.mirror:
        assert await records.put(key, lost, records.as_seen(key))
        await asyncio.sleep(1)
        client.store.put_back(copy)
        await asyncio.sleep(1)
        assert records.copies(key) == old
        assert await records.put(key, lost, records.as_seen(key))
