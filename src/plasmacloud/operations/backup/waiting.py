"""Polling with a deadline."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

_LOOK_S: Final = 0.2


async def wait_for(condition: Callable[[], Awaitable[bool]], within_s: float) -> bool:
    """Poll until a condition holds. Return False on timeout."""
    deadline_s = time.monotonic() + within_s
    while not await condition():
        if time.monotonic() > deadline_s:
            return False
        await asyncio.sleep(_LOOK_S)
    return True
