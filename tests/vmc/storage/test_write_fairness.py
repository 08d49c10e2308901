"""When bulk writers yield to guests that commit."""

import pytest

from plasmacloud.vmc.storage.builtin.engine.fairness import LONGEST_REST_S, SLICE_BYTES, WritePattern
from plasmacloud.vmc.storage.builtin.engine.pacing import GuestLoad

SLOWED = [0.001] * 5 + [0.05]


def connections(count):
    load = GuestLoad()
    return [WritePattern(load.contention) for _ in range(count)]


def commit(pattern, durations_s, gap_s=0.001, size_bytes=4096):
    now = 100.0
    for duration_s in durations_s:
        now += gap_s + duration_s
        pattern.begin_writes(size_bytes)
        if pattern.begin_flush():
            pattern.committed(now - duration_s, now)
    return now


def must_yield(pattern, now, size_bytes=SLICE_BYTES):
    pattern.begin_writes(size_bytes)
    return pattern.end_writes(now, now)


def test_only_bulk_writers_yield_and_only_while_commits_are_slow():
    database, bulk = connections(2)
    now = commit(database, SLOWED)
    assert [must_yield(database, now, 8192), must_yield(bulk, now), must_yield(bulk, now + 2)] == [False, True, False]


@pytest.mark.parametrize(
    "flushes",
    [([0.02] * 9,), ([0.0001] * 5 + [0.002],), (SLOWED, 5.0), (SLOWED, 0.001, 2 << 20)],
    ids=["a slow drive", "a fast drive", "an idle guest's journal", "large flushes"],
)
def test_other_flushes_slow_no_writer_down(flushes):
    guest, bulk = connections(2)
    assert not must_yield(bulk, commit(guest, *flushes))


def test_bulk_writers_rest_together_for_a_bounded_time():
    first, second = connections(2)
    first.end_slice(100, 100.125)
    second.end_slice(100, 100.25)
    assert first.rest_s(100.25) == second.rest_s(100.25) == 0.25
    first.end_slice(101, 200)
    assert (second.rest_s(200), second.rest_s(201)) == (LONGEST_REST_S, 0)
