"""The wait helper of the tests."""

import asyncio

import pytest

from support.wait import pause_after, wait_until, wait_until_async


@pytest.mark.parametrize(("check_s", "waited_s", "pause_s"), [(0, 0, 0.005), (0, 2, 0.1), (0.05, 2, 0.2), (2, 60, 0.5)])
def test_pauses_grow_with_the_cost_of_the_check_and_the_length_of_the_wait(check_s, waited_s, pause_s):
    assert pause_after(check_s, waited_s) == pytest.approx(pause_s)


@pytest.mark.parametrize("wait", [wait_until, lambda *args, **options: asyncio.run(wait_until_async(*args, **options))])
def test_a_wait_returns_the_first_true_result_or_explains_the_last_one(wait):
    assert wait(["ready", None].pop) == "ready"
    with pytest.raises(AssertionError, match=r"(?s)a leader.*IndexError.*the log"):
        wait([].pop, "a leader", timeout=0, tolerate=IndexError, explain=lambda: "the log")
    with pytest.raises(IndexError):
        wait([].pop)
