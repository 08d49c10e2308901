"""A leader that has lost its election changes nothing, even before it learns of the loss."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Txn, put
from plasmacloud.client.errors import LeadershipLost, OutcomeUnknown
from plasmacloud.control.duties import agreed_ms, run_as_leader
from plasmacloud.control.loop import ElectedLoop, reconcile
from plasmacloud.control.reconciler import Decision, Write
from plasmacloud.election.etcd_session import EtcdBackend, EtcdSession
from plasmacloud.election.timers import Timers
from support.memory_store import MemoryClient, asynchronous
from support.wait import wait_until_async


async def run_controller(client, leadership):
    """Create the key "made", and resign."""

    def decide(view, _now_s):
        if "made" in view:
            leadership.resign()
            return Decision(again_in_s=0)
        return Decision((Write(Txn().then(put("made")), "it is missing"),))

    async with client.mirror([""]) as mirror:
        await reconcile(client, SimpleNamespace(decide=decide), mirror, leadership)


@asynchronous
async def test_the_write_of_a_deposed_controller_is_refused_and_it_resigns():
    client = MemoryClient()
    async with client.election("e").lead("a", 3600) as leadership:
        client.before_write(lambda: client.delete(leadership.key))
        await run_controller(client, leadership)
        assert (leadership.lost_because, (await client.get("made")).count) == ("the fence does not hold", 0)
        with pytest.raises(LeadershipLost):
            await leadership.change_fence()


@asynchronous
async def test_a_write_with_an_unknown_outcome_cannot_take_effect_after_the_next_decision():
    client = MemoryClient()
    async with client.election("e").lead("a", 3600) as leadership:
        client.before_write(mock.AsyncMock(side_effect=OutcomeUnknown("injected")))
        with mock.patch.object(client, "txn", wraps=client.txn) as sent:
            await run_controller(client, leadership)
        assert not (await client.txn(sent.call_args_list[0].args[0])).succeeded


@asynchronous
async def test_a_new_leader_decides_only_on_a_view_that_includes_its_election():
    def decide(view, _now_s):
        seen.append("of its predecessor" in view)
        leadership.resign()
        return Decision(again_in_s=0)

    client, seen = MemoryClient(), []
    await (lagging := client.mirror([""])).refresh()
    await client.put("of its predecessor")
    async with client.election("e").lead("a", 3600) as leadership:
        await asyncio.gather(reconcile(client, SimpleNamespace(decide=decide), lagging, leadership), lagging.refresh())
    assert seen == [True]


@pytest.mark.parametrize("is_companion", [False, True])
@asynchronous
async def test_the_work_of_a_leader_is_cancelled_when_its_leadership_ends(is_companion):
    async def work(*arguments):
        arguments[-1].resign()
        try:
            await asyncio.Future()
        finally:
            cancelled.set()

    client, cancelled, idle = MemoryClient(), asyncio.Event(), SimpleNamespace(decide=lambda *_: Decision())
    loop = ElectedLoop(client, election="e", identity="a", prefixes=[""], reconciler=idle, companion=work)
    leading = asyncio.create_task(loop.run() if is_companion else run_as_leader(client, "e", "a", work))
    await cancelled.wait()
    await cancel_all(leading)


@asynchronous
async def test_a_lease_is_valid_from_the_sending_of_its_grant_or_renewal_and_not_from_the_answer(monkeypatch):
    def delayed(call):
        async def answer(*arguments, **options):
            nonlocal now_s
            now_s += delays_s.pop() if delays_s else await asyncio.Future()
            return await call(*arguments, **options)

        return answer

    client, now_s, delays_s = MemoryClient(), 0, [1000, 1000]
    client.lease_grant, client.lease_keep_alive = delayed(client.lease_grant), delayed(client.lease_keep_alive)
    monkeypatch.setattr("plasmacloud.client.leases.boottime_s", lambda: now_s)
    async with client.lease(3600, renew_every_s=0.001) as lease:
        assert lease.valid_until() == 3600
        await wait_until_async(lambda: lease.valid_until() > 3600)
        assert lease.valid_until() == 4600
        now_s = 4600
        await lease.lost.wait()


@asynchronous
async def test_of_two_candidates_that_find_the_lock_free_only_one_gets_it(monkeypatch):
    clients = [first := MemoryClient(), MemoryClient(first)]
    backend = EtcdBackend("etcd://127.0.0.1:1", election="e", node_id="a", timers=Timers())
    monkeypatch.setattr("plasmacloud.election.etcd_session.Client", lambda *_, **__: clients.pop(0))
    slow, fast = (EtcdSession(backend, mock.Mock()) for _ in range(2))
    first.before_write(fast.ask)
    assert not await slow.ask()
    assert (await fast.raise_epoch()).number == 1


def test_a_minority_of_clocks_that_are_ahead_expires_nothing():
    assert [agreed_ms(hours) // 3_600_000 for hours in ([], [5, 9000], [9000, 5, 5])] == [0, 5, 5]
