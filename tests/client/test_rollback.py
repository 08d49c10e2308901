"""Clients notice a store whose data was put back from a copy, whether or not it has passed its old revision."""

import asyncio
import shutil

import pytest

from plasmacloud.client import Client, RolledBack, ops
from plasmacloud.sim.cloud.store_client import StoreClient
from support.memory_store import VirtualClient
from support.store import ChainFire, Etcd
from support.virtual_time import in_virtual_time
from support.wait import DEADLINE_S, wait_until_async

OTHERS = ["other=1"] * 5
HISTORIES = {
    "lower revision": (OTHERS, []),
    "lost write": (["k/a=lost"], OTHERS),
    "lost deletion": (["k/a"], OTHERS),
    "same revision": (["k/a=lost"], ["k/a=new"]),
    "other deletion": (["k/a"], ["k/b", *OTHERS]),
    "skipped write": (OTHERS, ["k/a=new", *OTHERS]),
    "skipped deletion": (OTHERS, ["k/a", *OTHERS]),
    "compacted": (["k/a=lost"], [*OTHERS, "compact"]),
}
"""The changes that the store loses, and those that it gets before the client reconnects."""


async def change(client, steps):
    for step in steps:
        if step == "compact":
            await client.compact((await client.get("k/")).header.revision)
        else:
            await (client.put(*step.split("=")) if "=" in step else client.delete(step))
    return (await client.get("k/")).header.revision


def contents(mirror):
    return {key: kv.value for key, kv in mirror.view.items()}


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("history", HISTORIES)
@in_virtual_time
async def test_a_rollback_reloads_mirrors_wakes_their_readers_and_ends_leaderships(history, is_shared):
    client, (lost, later) = VirtualClient({"k/a": b"1", "k/b": b"1", "k/c": b"1"}), HISTORIES[history]
    store = client.store
    if is_shared:
        client.share_watch(["k"])
    async with client.mirror(["k/"]) as mirror, client.election("e").lead() as leadership:
        copy = store.backup()
        assert await mirror.reached(await change(client, lost), 1)
        reader = asyncio.create_task(mirror.changed(mirror.revision, 10))
        await asyncio.sleep(0)
        store.put_back(copy)
        await change(StoreClient(store), later)  # This client never yields to the others.
        assert await reader
        await asyncio.sleep(5)
        assert contents(mirror) == store.records("k/")
        assert (client.timeline.rollbacks, leadership.lost.is_set()) == (1, True)
        assert await mirror.reached(await change(client, ["k/d=1"]), 1)
        assert "k/d" in mirror.view
        assert not await mirror.changed(mirror.revision, 1)


@pytest.mark.parametrize("keys", [10, 2000])
@in_virtual_time
async def test_a_restart_of_the_store_transfers_no_unchanged_keys(keys):
    client = VirtualClient({f"k/{number}": bytes(100) for number in range(keys)})
    store, execute, sent = client.store, client.store.execute, []
    async with client.mirror(["k/"]) as mirror:
        await mirror.reached(await change(client, OTHERS), 1)
        store.execute = lambda *request: (sent.append(execute(*request)), sent[-1])[1]
        store.stop()
        store.start()
        client.write("k/0", b"new")
        await asyncio.sleep(5)
        assert (mirror.view["k/0"].value, client.timeline.rollbacks) == (b"new", 0)
        assert sum(map(len, sent)) < 1000


@in_virtual_time
async def test_mirrors_share_one_watch_that_ends_with_the_last_of_them():
    client = VirtualClient({"k/a": b"1"})
    client.share_watch(["k/"])
    async with client.mirror(["k/a"]) as first:
        client.write("k/b", b"2")
        async with client.mirror(["k/b"]) as second:
            assert (contents(first), contents(second)) == ({"k/a": b"1"}, {"k/b": b"2"})
            seen = first.revision
            await client.txn(ops.Txn().then(ops.delete("k/b")))
            assert await second.changed(seen, 1)
            assert not await first.changed(seen, 1)
            assert len(client.store._watches) == 1
    assert not client.store._watches


@pytest.mark.parametrize("kind", [ChainFire, Etcd])
def test_clients_notice_a_data_directory_that_was_put_back(kind, tmp_path):
    def write(store, count):
        with store.client() as client:
            return [client.put("other", "") for _ in range(count)][-1].header.revision

    async def main(store, node):
        one, other = (Client(node.client, timeout=DEADLINE_S) for _ in range(2))
        async with one, other, one.mirror(["k/"]) as mirror:
            assert await mirror.reached(write(store, 5), DEADLINE_S)
            watch = other.watch("other", start_revision=write(store, 50))
            await anext(watch)
            store.stop()  # These calls block, so the clients reconnect only after them.
            shutil.rmtree(node.data_dir)
            (tmp_path / "copy").rename(node.data_dir)
            store.start()
            with store.client() as client:
                client.put("k/revoked", "")
            write(store, 10)
            with pytest.raises(RolledBack):
                await asyncio.wait_for(anext(watch), DEADLINE_S)
            await wait_until_async(lambda: "k/revoked" in mirror.view, "the mirror has the skipped write")

    with kind(tmp_path) as store:
        store.terminate(node := store.nodes[0])
        shutil.copytree(node.data_dir, tmp_path / "copy")
        store.start()
        asyncio.run(main(store, node))
