"""Elections on a real store: turns, fences, `etcdctl elect`, and leaders that are cut off."""

import asyncio
import os
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from client_calls import run_with_client

from plasmacloud.client import Client, LeadershipLost, Txn, boottime_s, put
from reference_etcd import etcd_binary
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

TTL_S = 600
EXPIRING_TTL_S = 4


def test_candidates_lead_in_arrival_order(store: Store) -> None:
    async def work(client: Client) -> None:
        election = client.election("turns")
        order: list[tuple[bytes, int]] = []

        async def candidate(name: str) -> None:
            async with election.lead(name, TTL_S) as leadership:
                leader = await election.leader()
                assert leader == (name.encode(), leadership.token)
                order.append(leader)

        async with election.lead("first", TTL_S):
            waiting = []
            for name in ("second", "third"):
                waiting.append(asyncio.create_task(candidate(name)))

                async def entered(count: int = len(waiting) + 1) -> bool:
                    return (await client.get("turns/", prefix=True)).count == count

                await wait_until_async(entered, f"{name} stands for election")
        await asyncio.wait_for(asyncio.gather(*waiting), DEADLINE_S)
        assert [name for name, _ in order] == [b"second", b"third"]
        assert order[0][1] < order[1][1]
        assert await election.leader() is None

    run_with_client(store, work)


def test_the_fence_holds_only_during_the_leadership(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.election("fence").lead("me", TTL_S) as leadership:
            old = leadership.fence
            assert (await client.txn(Txn().when(old).then(put("fenced", "1")))).succeeded
            await leadership.change_fence()
            assert not (await client.txn(Txn().when(old).then(put("fenced", "2")))).succeeded
            assert (await client.txn(Txn().when(leadership.fence).then(put("fenced", "3")))).succeeded
        assert leadership.lost.is_set()
        assert not (await client.txn(Txn().when(leadership.fence).then(put("fenced", "4")))).succeeded
        with pytest.raises(LeadershipLost):
            await leadership.change_fence()

    run_with_client(store, work)


def test_deleting_the_leader_key_sets_the_lost_event(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.election("deposed").lead("me", TTL_S) as leadership:
            await client.delete("deposed/", prefix=True)
            await asyncio.wait_for(leadership.lost.wait(), DEADLINE_S)

    run_with_client(store, work)


def test_a_cancelled_candidate_leaves_no_key(store: Store) -> None:
    async def work(client: Client) -> None:
        election = client.election("cancelled")

        async def stand() -> None:
            async with election.lead("other", 60):
                pytest.fail("it was not its turn")

        async with election.lead("me", TTL_S):
            waiting = asyncio.create_task(stand())

            async def entered() -> bool:
                return (await client.get("cancelled/", prefix=True)).count == 2

            await wait_until_async(entered, "the other stands for election")
            waiting.cancel()
            await asyncio.wait([waiting])
            assert (await client.get("cancelled/", prefix=True)).count == 1

    run_with_client(store, work)


def test_observers_see_every_leader_and_the_time_without_one(store: Store) -> None:
    async def work(client: Client) -> None:
        election = client.election("observed")
        seen: list[bytes | None] = []

        async def observe() -> None:
            async for leader in election.observe():
                value = leader and leader.value
                seen.append(value)

        observing = asyncio.create_task(observe())
        await wait_until_async(lambda: seen, "the observer has started")
        for number, name in enumerate((b"one", b"two"), 1):
            async with election.lead(name, TTL_S):

                async def saw(name: bytes = name) -> bool:
                    return seen[-1:] == [name]

                await wait_until_async(saw, f"{name!r} is seen")

            async def saw_nobody(count: int = 2 * number + 1) -> bool:
                return len(seen) == count

            await wait_until_async(saw_nobody, "that nobody leads is seen")
        observing.cancel()
        assert seen == [None, b"one", None, b"two", None]

    run_with_client(store, work)


@asynccontextmanager
async def etcdctl_elect(store: Store, name: str, value: str) -> AsyncIterator[Process]:
    """`etcdctl elect`, which leads until it is told to stop, and prints its key and value when it does."""
    program = etcd_binary().with_name("etcdctl")
    process = await asyncio.create_subprocess_exec(
        program, "--endpoints", store.address, "elect", name, value, stdout=PIPE, env={**os.environ}
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def wait_for_line(process: Process, line: str) -> None:
    assert process.stdout is not None
    async with asyncio.timeout(DEADLINE_S):
        while (await process.stdout.readline()).decode().strip() != line:
            pass


def test_elections_interoperate_with_etcdctl_elect(store: Store) -> None:
    """Leadership passes from our client to etcdctl and back."""

    async def work(client: Client) -> None:
        election = client.election("mixed")

        async def both_stand() -> bool:
            return (await client.get("mixed/", prefix=True)).count == 2

        async def lead_again() -> int:
            async with election.lead("ours again", TTL_S) as leadership:
                return leadership.token

        async with AsyncExitStack() as ours:
            first = await ours.enter_async_context(election.lead("ours", TTL_S))
            async with etcdctl_elect(store, "mixed", "theirs") as theirs:
                await wait_until_async(both_stand, "etcdctl stands for election")
                assert await election.leader() == (b"ours", first.token)
                await ours.aclose()
                await wait_for_line(theirs, "theirs")

                second = await election.leader()
                again = asyncio.create_task(lead_again())
                await wait_until_async(both_stand, "we stand for election")
                assert await election.leader() == second
                theirs.terminate()
                third = await asyncio.wait_for(again, DEADLINE_S)
        assert second is not None
        assert first.token < second.token < third

    run_with_client(store, work)


def test_a_leader_that_is_cut_off_gives_up_before_the_next_one_leads(cluster: Store) -> None:
    """The leader's client has only one endpoint, and that member freezes."""
    its_member, *others = cluster.endpoints

    async def work(client: Client) -> None:
        async with Client(others) as next_client:

            async def succeed() -> float:
                async with next_client.election("cut-off").lead("next", TTL_S):
                    return boottime_s()

            async with client.election("cut-off").lead("first", EXPIRING_TTL_S) as leadership:
                succeeding = asyncio.create_task(succeed())

                async def both_stand() -> bool:
                    return (await next_client.get("cut-off/", prefix=True)).count == 2

                await wait_until_async(both_stand, "the next one stands for election")
                cluster.freeze(cluster.node_at(its_member))
                await asyncio.wait_for(leadership.lost.wait(), DEADLINE_S)
                over = leadership.valid_until()
                assert await asyncio.wait_for(succeeding, DEADLINE_S) >= over

    run_with_client(cluster, work, endpoints=[its_member])
