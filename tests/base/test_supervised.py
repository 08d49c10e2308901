"""Background work that is started again after a failure."""

import asyncio
from unittest.mock import AsyncMock

from plasmacloud.base import supervised as module
from plasmacloud.base.supervised import supervised
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_work_is_repeated_until_it_returns_and_each_new_failure_is_logged(monkeypatch):
    logged = []
    monkeypatch.setattr(module.log, "error", lambda _text, problem, exc_info: logged.append((problem, exc_info)))
    work = AsyncMock(side_effect=[OSError("full"), OSError("full"), AssertionError(), None])
    await supervised("working", work)
    assert work.await_count == 4
    assert logged == [("full", False), ("", True)], "only a bug needs its traceback"


@in_virtual_time
async def test_a_cancellation_ends_the_work():
    task = asyncio.create_task(supervised("waiting", asyncio.Event().wait))
    await asyncio.sleep(1)
    task.cancel()
    await asyncio.wait([task], timeout=60)
    assert task.cancelled()
