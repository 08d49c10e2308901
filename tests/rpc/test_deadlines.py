"""When the deadline wheel expires calls, and how often it wakes its process."""

import asyncio
import random

from plasmacloud.rpc.deadlines import TICK_S, DeadlineWheel
from support.virtual_time import in_virtual_time


class Call:
    def __init__(self, wheel, timeout_s):
        self.deadline_s, self.expired_s = asyncio.get_running_loop().time() + timeout_s, []
        self.bucket = wheel.add(self, self.deadline_s)

    def on_deadline(self):
        self.expired_s.append(asyncio.get_running_loop().time())


@in_virtual_time
async def test_exactly_the_unfinished_calls_expire_within_a_tick_of_their_deadlines():
    wheel, rng, calls, finished = DeadlineWheel(asyncio.get_running_loop()), random.Random(1), [], set()
    for _ in range(500):
        calls.append(Call(wheel, rng.choice((0, 0.001, 0.1, 1, 10))))
        if not (call := rng.choice(calls[-3:])).expired_s:
            call.bucket.pop(call, None)
            finished.add(call)
        await asyncio.sleep(rng.choice((0, 0.003, 0.2)))
    await asyncio.sleep(11)
    assert {call for call in calls if not call.expired_s} == finished != set(calls)
    for call in set(calls) - finished:
        (expired_s,) = call.expired_s
        assert 0 <= expired_s - call.deadline_s <= 1.01 * TICK_S


@in_virtual_time
async def test_finished_calls_cause_one_wakeup_per_timeout(monkeypatch):
    wheel, wakeups, expire = DeadlineWheel(asyncio.get_running_loop()), [], DeadlineWheel._expire
    monkeypatch.setattr(DeadlineWheel, "_expire", lambda *arguments: wakeups.append(expire(*arguments)))
    for _ in range(100):
        Call(wheel, 5).bucket.clear()
        await asyncio.sleep(0.1)
    await asyncio.sleep(6)
    assert len(wakeups) == 2
