"""What servers do beside serving, through any outage of the store: say that they are there, and take turns at work
that one has to do."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from statistics import median_low
from typing import Any, Final, TypeVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Leadership, RequestRefused

T = TypeVar("T")
TTL_S: Final = 3
_PAUSE_S: Final = 0.2

log = get_logger("control")


async def announce(client: Client, key: str, value: Callable[[], bytes], *, every_s: float = 1.0) -> None:
    """Keep a key on a lease, and write it when its value changes. Until cancelled."""

    async def write(lease: int) -> None:
        written = None
        while True:
            if (now := value()) != written:
                await client.put(key, now, lease=lease)
                written = now
            await asyncio.sleep(every_s)

    while True:
        try:
            async with client.lease(TTL_S) as lease:
                await lease.during(write(lease.id))
        except ClientError as error:
            log.warning("the store does not know that this server is there", problem=str(error))
            await asyncio.sleep(_PAUSE_S)


async def take_turns(
    client: Client, election: str, identity: str, work: Callable[[Leadership], Coroutine[Any, Any, None]]
) -> None:
    """Do the work whenever this server leads. Until cancelled."""
    while True:
        try:
            async with client.election(election).lead(identity, TTL_S) as leadership:
                log.info("leads", election=election, identity=identity, token=leadership.token)
                await leadership.during(work(leadership))
        except ClientError as error:
            log.warning("a controller waits for the store", election=election, problem=str(error))
            await asyncio.sleep(_PAUSE_S)


async def repeat(what: str, step: Callable[[], Awaitable[object]], every_s: float) -> None:
    """Until cancelled, with a pause between two steps. One that fails is no reason to stop serving."""
    said = ""
    while True:
        try:
            await step()
            said = ""
        except Exception as error:
            if str(error) != said:
                log.error(
                    f"{what} has failed", problem=str(error), exc_info=not isinstance(error, PlasmaError | OSError)
                )
            said = str(error)
        await asyncio.sleep(every_s)


async def wait_for_store(step: Callable[[], Awaitable[T]], *, timeout_s: float = 120.0) -> T:
    """For a server that starts together with the store; the step can be repeated. Raises `ClientError`."""
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    while True:
        try:
            return await step()
        except ClientError as error:
            if isinstance(error, RequestRefused) or asyncio.get_running_loop().time() > deadline_s:
                raise
            log.warning("waits for the store", problem=str(error))
            await asyncio.sleep(_PAUSE_S)


def this_hour() -> int:
    """For a server to announce: see `agreed_ms`."""
    return int(time.time()) // 3600


def agreed_ms(hours: Iterable[int]) -> int:
    """A time that the clocks of most servers have passed: one that runs ahead makes nothing expire."""
    return median_low([*hours] or [0]) * 3_600_000
