"""Locks on a real store: one holder at a time, in order, with a fence; also beside `etcdctl lock`."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import pytest
from client_calls import run_with_client

from plasmacloud.client import Client, DeadlineExceeded, LockHeld, NotExecuted, RequestRefused, StatusCode, Txn, put
from reference_etcd import etcd_binary
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

TTL_S = 600
DENIED = RequestRefused("permission denied", code=StatusCode.PERMISSION_DENIED, reason="permission denied")


def test_the_lock_is_granted_in_arrival_order(store: Store) -> None:
    async def work(client: Client) -> None:
        order: list[tuple[str, int]] = []
        holders = 0

        async def hold(name: str) -> None:
            nonlocal holders
            async with client.lock("turns-of-a-lock", ttl_s=TTL_S) as held:
                holders += 1
                assert holders == 1
                order.append((name, held.token))
                await client.get("turns-of-a-lock/")  # Give other tasks a chance to violate mutual exclusion.
                holders -= 1

        async with client.lock("turns-of-a-lock", ttl_s=TTL_S):
            waiting = []
            for name in ("second", "third", "fourth"):
                waiting.append(asyncio.create_task(hold(name)))

                async def entered(count: int = len(waiting) + 1) -> bool:
                    return (await client.get("turns-of-a-lock/", prefix=True)).count == count

                await wait_until_async(entered, f"{name} waits")
        await asyncio.wait_for(asyncio.gather(*waiting), DEADLINE_S)
        assert [name for name, _ in order] == ["second", "third", "fourth"]
        assert order == sorted(order, key=lambda each: each[1])
        assert await client.lock("turns-of-a-lock").holder() is None

    run_with_client(store, work)


def test_the_fence_holds_only_while_the_lock_is_held(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.lock("fenced-lock", ttl_s=TTL_S) as held:
            assert (await client.txn(Txn().when(held.fence).then(put("by-the-holder", "1")))).succeeded
        assert held.lost.is_set()
        assert not (await client.txn(Txn().when(held.fence).then(put("by-the-holder", "2")))).succeeded

    run_with_client(store, work)


def test_a_holder_whose_watch_is_refused_keeps_the_lock_until_its_key_is_deleted(store: Store) -> None:
    async def work(client: Client) -> None:
        with patch.object(client, "watch", side_effect=DENIED) as watch:
            async with client.lock("unwatched-lock", ttl_s=TTL_S) as held, asyncio.timeout(DEADLINE_S):
                while watch.call_count < 2:
                    assert not held.lost.is_set()
                    await asyncio.sleep(0.05)
                await client.delete("unwatched-lock/", prefix=True)
                await held.lost.wait()

    run_with_client(store, work)


def test_a_holder_that_may_not_read_its_key_gives_up_the_lock(store: Store) -> None:
    async def work(client: Client) -> None:
        with patch.object(client, "get", side_effect=DENIED):
            async with client.lock("unread-lock", ttl_s=TTL_S) as held:
                await asyncio.wait_for(held.lost.wait(), DEADLINE_S)
        assert not (await client.get("unread-lock/", prefix=True)).kvs

    run_with_client(store, work)


def test_a_caller_that_does_not_wait_learns_the_holder(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.lock("busy", value="host-1") as held:
            for timeout_s in (0, 0.1):
                with pytest.raises(LockHeld, match="'busy' is held by host-1") as refused:
                    async with client.lock("busy", timeout=timeout_s):
                        pytest.fail("it was not free")
                assert isinstance(refused.value, DeadlineExceeded)
                assert isinstance(refused.value, NotExecuted)
            keys = await client.get("busy/", prefix=True)
            assert [kv.key for kv in keys] == [held.key], "a caller that timed out must leave the queue"
        async with client.lock("busy", timeout=0) as held:
            assert held.token

    run_with_client(store, work)


@asynccontextmanager
async def etcdctl_lock(store: Store, name: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """`etcdctl lock`, which prints its key when it has the lock, and gives it back when it is told to stop."""
    program = etcd_binary().with_name("etcdctl")
    process = await asyncio.create_subprocess_exec(
        program, "--endpoints", store.address, "lock", name, stdout=subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def test_locks_interoperate_with_etcdctl_lock(store: Store) -> None:
    async def work(client: Client) -> None:
        async def both_are_there() -> bool:
            return (await client.get("mixed-lock/", prefix=True)).count == 2

        async def hold_again() -> int:
            async with client.lock("mixed-lock", ttl_s=TTL_S) as held:
                return held.token

        async with AsyncExitStack() as ours:
            first = await ours.enter_async_context(client.lock("mixed-lock", ttl_s=TTL_S))
            async with etcdctl_lock(store, "mixed-lock") as theirs:
                await wait_until_async(both_are_there, "etcdctl waits")
                await ours.aclose()
                assert theirs.stdout is not None
                line = await asyncio.wait_for(theirs.stdout.readline(), DEADLINE_S)
                assert line.startswith(b"mixed-lock/")
                again = asyncio.create_task(hold_again())
                await wait_until_async(both_are_there, "we wait")
                theirs.terminate()
                assert await asyncio.wait_for(again, DEADLINE_S) > first.token

    run_with_client(store, work)


def test_the_synchronous_client_locks_and_leads(store: Store) -> None:
    with store.client() as client, client.lock("sync-lock", value="me") as held:
        assert not held.lost.is_set()
        with pytest.raises(LockHeld), client.lock("sync-lock", timeout=0):
            pytest.fail("it was not free")
        assert client.txn(Txn().when(held.fence).then(put("by-sync", "1"))).succeeded
        election = client.election("sync-election")
        with election.lead("host-1", TTL_S) as leadership:
            assert election.leader() == (b"host-1", leadership.token)
        assert election.leader() is None
