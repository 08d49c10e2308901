"""Watches on a real store: every revision once, whole and in order, whatever happens to the members."""

import asyncio
import time
from functools import partial

import pytest
from client_calls import current_member, repeat_until_known, run_with_client

from plasmacloud.client import Client, Compacted, EventKind, Txn, Unavailable, Watch, WatchBatch, delete, put
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async


async def take(watch: Watch, count: int) -> list[WatchBatch]:
    async with asyncio.timeout(DEADLINE_S):
        return [await anext(watch) for _ in range(count)]


def test_each_batch_contains_the_events_of_one_revision(store: Store) -> None:
    async def work(client: Client) -> None:
        before = (await client.put("batch/a", "old")).header.revision
        changed = await client.txn(Txn().then(put("batch/a", "new"), put("batch/b", "1"), put("elsewhere", "")))
        deleted = await client.txn(Txn().then(delete("batch/a")))

        async with client.watch("batch/", prefix=True, start_revision=before + 1, prev_kv=True) as watch:
            first, second = await take(watch, 2)
        assert first.revision == changed.header.revision
        assert [(event.kind, event.kv.key, event.kv.value) for event in first.events] == [
            (EventKind.PUT, b"batch/a", b"new"),
            (EventKind.PUT, b"batch/b", b"1"),
        ]
        previous = first.events[0].prev_kv
        assert previous is not None
        assert previous.value == b"old"
        assert second.revision == deleted.header.revision
        assert [(event.kind, event.kv.key) for event in second.events] == [(EventKind.DELETE, b"batch/a")]

    run_with_client(store, work)


def test_a_cancelled_wait_loses_no_event(store: Store) -> None:
    async def work(client: Client) -> None:
        start = (await client.put("patient/0")).header.revision + 1
        async with client.watch("patient/", prefix=True, start_revision=start) as watch:
            for number in range(1, 6):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.02):
                        await anext(watch)
                await client.put(f"patient/{number}")
                (batch,) = await take(watch, 1)
                assert batch.events[0].kv.key == f"patient/{number}".encode()
        with pytest.raises(StopAsyncIteration):
            await anext(watch)

    run_with_client(store, work)


def test_leaving_the_loop_ends_the_watch(store: Store) -> None:
    async def work(client: Client) -> None:
        start = (await client.put("left", "1")).header.revision
        async for batch in client.watch("left", start_revision=start):
            assert batch.revision == start
            break
        (link,) = [link for link in client._caller._links.values() if link.connected]
        await wait_until_async(lambda: not link._wire.calls)

    run_with_client(store, work)


def test_a_compacted_watch_reports_the_oldest_revision(store: Store) -> None:
    async def work(client: Client) -> None:
        first = (await client.put("compacted", "1")).header.revision
        await client.put("compacted", "2")
        newest = (await client.put("compacted", "3")).header.revision
        await client.compact(newest)
        with pytest.raises(Compacted) as caught:
            await take(client.watch("compacted", start_revision=first), 1)
        assert caught.value.revision == newest
        (batch,) = await take(client.watch("compacted", start_revision=caught.value.revision), 1)
        assert batch.events[0].kv.value == b"3"

    run_with_client(store, work)


def test_a_watch_without_a_reachable_member_fails() -> None:
    async def main() -> None:
        async with Client(["127.0.0.1:1"]) as client:
            with pytest.raises(Unavailable, match="no member accepted the watch"):
                await take(client.watch("key", timeout=0.2), 1)

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["freeze", "kill"])
def test_a_watch_resumes_on_another_member(cluster: Store, fault: str) -> None:
    """Writes go on all the time; the member that the watch is at breaks in the middle."""

    async def work(client: Client) -> None:
        prefix = f"goes-on/{fault}/{time.time_ns()}/"
        async with Client(cluster.endpoints) as watcher:
            start = (await client.put(prefix)).header.revision + 1
            watch = watcher.watch(prefix, prefix=True, start_revision=start)
            written: list[int] = []

            async def write() -> None:
                for number in range(300):
                    written.append((await client.put(f"{prefix}{number}")).header.revision)
                    await asyncio.sleep(0.01)

            writing = asyncio.create_task(write())
            seen = [batch.revision for batch in await take(watch, 20)]
            at = current_member(watcher)
            others = [endpoint for endpoint in cluster.endpoints if endpoint != at]
            async with Client(others) as client_of_others:
                getattr(cluster, fault)(cluster.node_at(at))
                writing.cancel()
                await asyncio.gather(writing, return_exceptions=True)
                newest = 0
                for number in range(50):
                    answer = await repeat_until_known(partial(client_of_others.put, f"{prefix}after/{number}"))
                    newest = answer.header.revision
                while seen[-1] < newest:
                    seen += [batch.revision for batch in await take(watch, 1)]
                everything = await client_of_others.get(prefix, prefix=True, timeout=DEADLINE_S)
            await watch.aclose()
        newest_of_keys = {kv.mod_revision for kv in everything.kvs if kv.mod_revision >= start}
        assert seen == sorted(set(seen))
        assert newest_of_keys | set(written) <= set(seen)
        assert len(seen) == sum(kv.version for kv in everything.kvs if kv.mod_revision >= start)

    run_with_client(cluster, work)
