"""An overloaded election server refuses the excess, and keeps serving the rest on its existing sessions."""

import asyncio
from collections import Counter
from unittest.mock import AsyncMock, Mock

from plasmacloud.election.server import database
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_overload_refuses_excess_requests_without_reconnecting(monkeypatch):
    connect = AsyncMock(return_value=Mock(is_closed=lambda: False, is_in_transaction=lambda: False))
    monkeypatch.setattr(database, "connect", connect)
    pool = database.Database("", name="test")

    async def request(number):
        await asyncio.sleep(number / 80)  # Four sessions can serve 40 requests a second.
        return await pool.run(lambda _: asyncio.sleep(0.1, "done"), timeout_s=1.0)

    results = await asyncio.gather(*map(request, range(800)), return_exceptions=True)
    outcomes = Counter(each if each == "done" else type(each).__name__ for each in results)
    assert outcomes.keys() == {"done", "ElectionUnavailable"}, outcomes
    assert outcomes["done"] >= 400
    assert connect.call_count == 4
