"""Polling and backoff."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from plasmacloud.base.waiting import Polling, backoff_s, wait_until
from support.wait import DEADLINE_S


@pytest.mark.parametrize(("timeout_s", "expected"), [(-1, [0]), (0, [0]), (4, [0, 2, 4]), (5, [0, 2, 4, 6])])
def test_polling_checks_at_once_and_after_every_pause(monkeypatch, timeout_s, expected):
    pauses = []
    monkeypatch.setattr("plasmacloud.base.waiting.asyncio", AsyncMock(sleep=AsyncMock(side_effect=pauses.append)))

    async def check_times():
        return [sum(pauses) async for _ in Polling(timeout_s, 2, lambda: sum(pauses))]

    assert asyncio.run(check_times()) == expected
    assert sum(pauses) == expected[-1]


@pytest.mark.parametrize(("timeout_s", "expected"), [(DEADLINE_S, "n1"), (0, "")], ids=["success", "timeout"])
def test_wait_until_returns_the_last_result(timeout_s, expected):
    assert asyncio.run(wait_until(AsyncMock(side_effect=["", "", "n1"]), timeout_s, 0)) == expected


def test_backoff_doubles_up_to_its_limit_and_does_not_overflow():
    assert [backoff_s(count, 0.5, 3) for count in (-1, 0, 1, 2, 3, 10_000)] == [0.5, 0.5, 1, 2, 3, 3]
