"""Keeps background work alive. A task that nobody awaits would otherwise end unnoticed at its first exception."""

import asyncio
from collections.abc import Awaitable, Callable

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger

log = get_logger("task")


async def supervised(what: str, work: Callable[[], Awaitable[object]], again_s: float = 1.0) -> None:
    """Run ``work`` until it returns, and start it again after each failure. A repeated failure is logged once."""
    said = None
    while True:
        try:
            await work()
            return
        except Exception as error:
            if str(error) != said:
                is_expected = isinstance(error, PlasmaError | OSError)
                log.error(f"{what} failed; retrying", problem=str(error), exc_info=not is_expected)
            said = str(error)
        await asyncio.sleep(again_s)
