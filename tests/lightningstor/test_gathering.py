"""Request batching, on a simulated clock."""

import asyncio
import contextlib
from collections import Counter
from statistics import mean
from types import SimpleNamespace

import pytest

from plasmacloud.lightningstor.http import request_batching

WRITE_S = 0.02


@pytest.fixture
def loop():
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        now = [0.0]

        def select(timeout_s):
            now[0] += timeout_s
            return []

        loop.time, loop._selector.select = lambda: now[0], select
        yield loop


def waits(loop, clients, pause_s, writes=100, write_s=WRITE_S):
    """Return the start time and the delay of each write. Each client pauses between its writes."""
    found = []

    async def client(writers, number):
        async def write():
            found.append((loop.time(), loop.time() - came_s))
            await asyncio.sleep(write_s)

        await asyncio.sleep(number * (pause_s + write_s) / clients)
        for _ in range(writes):
            came_s = loop.time()
            await writers.run(write)
            await asyncio.sleep(pause_s)

    async def main():
        writers = request_batching.WriteBatcher()
        await asyncio.gather(*(client(writers, number) for number in range(clients)))

    loop.run_until_complete(main())
    return found


@pytest.mark.parametrize(("clients", "pause_s"), [(1, 0), (3, 0), (20, 1.0)])
def test_few_or_infrequent_writers_are_not_delayed_for_batching(loop, clients, pause_s):
    assert {waited_s for _, waited_s in waits(loop, clients, pause_s)} == {0}


@pytest.mark.parametrize(("clients", "group"), [(16, 8), (200, 32)])
def test_many_concurrent_writers_are_batched(loop, clients, group):
    sizes = Counter(Counter(began_s for began_s, _ in waits(loop, clients, 0.001)).values())
    assert max(sizes, key=lambda size: size * sizes[size]) == group


@pytest.mark.parametrize(("clients", "pause_s"), [(5, 0), (15, 0.001), (100, 0.2), (500, 0.5)])
def test_the_mean_batching_delay_is_shorter_than_a_write(loop, clients, pause_s):
    waited_s = [each for _, each in waits(loop, clients, pause_s, writes=30)]
    assert 0 < mean(waited_s) < WRITE_S
    assert max(waited_s) < 2.001 * WRITE_S


def test_the_batching_delay_is_capped_on_slow_disks(loop):
    assert max(each for _, each in waits(loop, 15, 0.01, write_s=0.5)) == pytest.approx(0.1, abs=0.01)


@pytest.mark.parametrize(
    ("clients", "a_second", "alone", "wanted"),
    [(16, 4000, False, 8), (500, 8000, False, 32), (64, 450, False, 4), (3, 4000, False, 1), (16, 4000, True, 0)],
)
def test_the_read_batch_size_follows_the_number_of_readers(clients, a_second, alone, wanted, monkeypatch):
    class Stream:
        transport = SimpleNamespace(is_closing=lambda: False)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        now, timers = [0.0], []
        loop.time = lambda: now[0]
        loop.call_later = lambda _, give_up: timers.append(give_up)
        monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
        crowd, streams = request_batching.ReadBatcher(0.01), [Stream() for _ in range(clients)]
        for number in range(a_second * 3 // 10):
            now[0] = number / a_second
            turn = crowd.join(streams[number % clients], alone=alone)
        assert crowd.wanted == wanted
        while turn is not None:
            turn = crowd.join(streams[0], alone=False)
        *waiting, last = [crowd.join(streams[0], alone=False) for _ in range(max(1, wanted))]
        assert last is None
        assert all(each.done() for each in waiting)
        if (turn := crowd.join(streams[0], alone=True)) is not None:
            timers[-1]()
            assert (turn.done(), crowd.wanted) == (True, 0), "the last one of a crowd waits once"
