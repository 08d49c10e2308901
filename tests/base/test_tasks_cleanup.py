"""Cleanups in tasks that are cancelled."""

import asyncio
import contextlib

import pytest

from plasmacloud.base.tasks import run_cleanup
from support.virtual_time import in_virtual_time


@pytest.mark.parametrize("cancel_at_s", [0.5, 1.5], ids=["before the cleanup", "during the cleanup"])
@in_virtual_time
async def test_a_cleanup_with_a_timeout_finishes_before_its_task_is_cancelled(cancel_at_s):
    steps = []

    async def cleanup():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.sleep(10)
        steps.append("after the timeout")

    async def work():
        try:
            await asyncio.sleep(1)
        finally:
            await run_cleanup(cleanup())

    task = asyncio.create_task(work())
    await asyncio.sleep(cancel_at_s)
    task.cancel()
    await asyncio.wait([task], timeout=60)
    assert (task.cancelled(), steps) == (True, ["after the timeout"])
