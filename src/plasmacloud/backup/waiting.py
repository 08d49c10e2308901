"""Polling with a deadline."""

from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.base.waiting import wait_until

_LOOK_S: Final = 0.2


async def wait_for(condition: Callable[[], Awaitable[bool]], within_s: float) -> bool:
    """Poll until a condition holds. Return False on timeout."""
    return await wait_until(condition, within_s, _LOOK_S)
