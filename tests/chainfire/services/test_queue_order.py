"""The order of lock queues without sockets, including races within one loop iteration and long queues."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from dict_store import new_machine

from plasmacloud.chainfire.services import queue_order
from plasmacloud.chainfire.services.queue_order import QueueOrder
from plasmacloud.chainfire.services.watch import LEAVING, WatchService
from plasmacloud.rpc.proto.kv_pb2 import KeyValue
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from plasmacloud.rpc.status import RpcError
from support.wait import DEADLINE_S


class Queue:
    """The queue ``q/`` of a store, and its waiters."""

    def __init__(self) -> None:
        machine = new_machine()
        self.store = machine.store
        member: Any = SimpleNamespace(machine=machine)
        self.watches = WatchService(member)
        self.turns = QueueOrder(self.store, self.watches.local, b"q/")

    def put(self, *keys: bytes) -> None:
        for key in keys:
            self.store.put(PutRequest(key=b"q/" + key))
        self.store.watches.wake()

    def delete(self, *keys: bytes) -> None:
        for key in keys:
            self.store.delete_range(DeleteRangeRequest(key=b"q/" + key))
        self.store.watches.wake()

    def wait(self, key: bytes) -> "asyncio.Task[int | None]":
        record = self.store.newest_record(b"q/" + key)
        assert record is not None
        kv = KeyValue.FromString(record)
        return asyncio.get_running_loop().create_task(self.turns.wait(kv.key, kv.create_revision))


async def settled() -> None:
    """Run the event loop until pending callbacks have finished."""
    for _ in range(20):
        await asyncio.sleep(0)


def run(scenario: Callable[[Queue], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario(Queue())

    asyncio.run(main())


def test_waiters_are_served_in_order() -> None:
    async def scenario(queue: Queue) -> None:
        queue.put(b"a", b"b", b"c")
        calls = [queue.wait(key) for key in (b"c", b"b", b"a")]
        await settled()
        assert [call.done() for call in calls] == [False, False, True]
        queue.delete(b"a")
        assert await calls[1] == queue.store.revision
        assert not calls[0].done()
        queue.delete(b"b")
        await calls[0]
        assert queue.turns.is_idle
        assert not queue.store.watches.feeds, "an idle queue costs nothing"

    run(scenario)


def test_a_recreated_key_is_a_new_queue_entry() -> None:
    async def scenario(queue: Queue) -> None:
        queue.put(b"a", b"b")
        old, behind = queue.wait(b"a"), queue.wait(b"b")
        await settled()
        queue.delete(b"a")
        queue.put(b"a")
        new = queue.wait(b"a")  # The deletion has not been delivered yet.
        assert await behind
        assert (await old, new.done()) == (0, False)
        queue.delete(b"b")
        assert await new == queue.store.revision

    run(scenario)


def test_a_waiter_whose_key_is_deleted_is_notified() -> None:
    async def scenario(queue: Queue) -> None:
        queue.put(b"a", b"b")
        twice = [queue.wait(b"b"), queue.wait(b"b")]
        await settled()
        queue.delete(b"b")
        assert [await call for call in twice] == [None, None]
        assert await queue.turns.wait(b"q/b", 3) is None

    run(scenario)


def test_a_queue_longer_than_one_page_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_order, "OLDEST", 3)

    async def scenario(queue: Queue) -> None:
        keys = [b"%d" % n for n in range(9)]
        queue.put(*keys)
        calls = [queue.wait(key) for key in keys]
        queue.put(b"late")
        for key, call in zip(keys, calls, strict=True):
            await call
            assert sum(each.done() for each in calls) == int(key) + 1
            queue.delete(key)
        await queue.wait(b"late")

    run(scenario)


def test_all_waiters_are_notified_when_the_member_shuts_down() -> None:
    async def scenario(queue: Queue) -> None:
        queue.put(b"a", b"b")
        waiting = queue.wait(b"b")
        await settled()
        queue.watches.end()
        with pytest.raises(RpcError, match=LEAVING):
            await waiting
        with pytest.raises(RpcError, match=LEAVING):
            await queue.wait(b"b")

    run(scenario)


def test_a_compaction_does_not_affect_waiters_that_are_up_to_date() -> None:
    async def scenario(queue: Queue) -> None:
        queue.put(b"a", b"b")
        waiting = queue.wait(b"b")
        await settled()
        queue.delete(b"a")
        queue.store.compact(CompactionRequest(revision=queue.store.revision))
        queue.store.watches.wake()
        assert await waiting

    run(scenario)
