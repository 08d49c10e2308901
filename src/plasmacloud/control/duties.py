"""Background duties of servers that survive store outages: registration, leader-only work and periodic steps."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from statistics import median_low
from typing import Any, Final, TypeVar

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.supervised import supervised
from plasmacloud.client import Client, ClientError, Leadership, RequestRefused

T = TypeVar("T")
TTL_S: Final = 3
_PAUSE_S: Final = 0.2

log = get_logger("control")


async def announce(client: Client, key: str, value: Callable[[], bytes], *, every_s: float = 1.0) -> None:
    """Keep a key alive on a lease, and rewrite it when its value changes, until cancelled."""

    async def write(lease: int) -> None:
        written = None
        while True:
            if (now := value()) != written:
                await client.put(key, now, lease=lease)
                written = now
            await asyncio.sleep(every_s)

    while True:
        try:
            async with client.lease(failure_timeout_s(TTL_S)) as lease:
                await lease.during(write(lease.id))
        except ClientError as error:
            log.warning("cannot register this server in the store; retrying", problem=str(error))
            await asyncio.sleep(_PAUSE_S)


async def run_as_leader(
    client: Client, election: str, identity: str, work: Callable[[Leadership], Coroutine[Any, Any, None]]
) -> None:
    """Campaign in an election, and run ``work`` whenever this server is the leader, until cancelled."""
    while True:
        try:
            async with client.election(election).lead(identity, failure_timeout_s(TTL_S)) as leadership:
                log.info("became leader", election=election, identity=identity, token=leadership.token)
                await leadership.during(work(leadership))
        except ClientError as error:
            log.warning("controller cannot reach the store; retrying", election=election, problem=str(error))
            await asyncio.sleep(_PAUSE_S)


async def repeat(what: str, step: Callable[[], Awaitable[object]], every_s: float) -> None:
    """Run ``step`` repeatedly, with a pause in between, until cancelled. Failures are logged, not raised."""
    while True:
        await supervised(what, step, every_s)
        await asyncio.sleep(every_s)


async def wait_for_store(step: Callable[[], Awaitable[T]], *, timeout_s: float = 120.0) -> T:
    """Retry an idempotent step until the store is up, for servers that start alongside it.

    Raises `ClientError` on timeout, or if the store refuses the request.
    """
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    while True:
        try:
            return await step()
        except ClientError as error:
            if isinstance(error, RequestRefused) or asyncio.get_running_loop().time() > deadline_s:
                raise
            log.warning("waiting for the store", problem=str(error))
            await asyncio.sleep(_PAUSE_S)


def this_hour() -> int:
    """Return the current hour since the epoch, which servers publish for `agreed_ms`."""
    return int(time.time()) // 3600


def agreed_ms(hours: Iterable[int]) -> int:
    """Return a time that most servers' clocks have passed, so that one fast clock cannot expire anything early."""
    return median_low([*hours] or [0]) * 3_600_000
