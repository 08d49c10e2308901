"""Keeps background work alive. A task that nobody awaits would otherwise end unnoticed at its first exception."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

_RECOVERED_S: Final = 60.0
"""A failure after work has run for this long is a new one."""

log = get_logger("task")


async def supervised(what: str, work: Callable[[], Awaitable[object]], again_s: float = 1.0) -> None:
    """Run ``work`` until it returns, and start it again after each failure. A repeated failure is logged once."""
    said, now_s = "", asyncio.get_running_loop().time
    while True:
        began_s = now_s()
        try:
            await work()
            return
        except Exception as error:
            if repr(error) != said or now_s() - began_s > _RECOVERED_S:
                is_expected = isinstance(error, PlasmaError | OSError)
                log.error(f"{what} failed; retrying", problem=str(error), exc_info=not is_expected)
            said = repr(error)
        await asyncio.sleep(again_s)
