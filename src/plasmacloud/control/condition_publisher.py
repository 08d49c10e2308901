"""Keeps one source's report of conditions in the store."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError
from plasmacloud.control.conditions import Condition, encode_report, report_key

LEASE_S: Final = 10
"""How long a report outlives a source that has died or hangs."""
_POLL_S: Final = 1.0

log = get_logger("conditions")


async def publish_conditions(
    client: Client, machine: str, source: str, current: Callable[[], Iterable[Condition]], *, poll_s: float = _POLL_S
) -> None:
    """Publish what ``current`` returns until cancelled, and outlast outages of the store.

    ``current`` must not block. A source without conditions holds no lease and sends nothing to the store.
    """

    def report() -> bytes:
        return encode_report(conditions) if (conditions := tuple(current())) else b""

    await publish_while_present(client, report_key(machine, source), report, poll_s)


async def publish_while_present(client: Client, key: str, current: Callable[[], bytes], poll_s: float) -> None:
    """Keep a key on a lease whenever ``current`` returns a value that is not empty, until cancelled."""
    while True:
        try:
            if current():
                await _publish_until_empty(client, key, current, poll_s)
        except ClientError as error:
            log.debug("cannot publish a report; retrying", key=key, error=str(error))
        await asyncio.sleep(until_tick_s(poll_s))


async def _publish_until_empty(client: Client, key: str, current: Callable[[], bytes], poll_s: float) -> None:
    published = b""
    async with client.lease(failure_timeout_s(LEASE_S)) as lease:
        while not lease.lost.is_set() and (report := current()):
            if report != published:
                await client.put(key, report, lease=lease.id)
                published = report
            await asyncio.sleep(poll_s)
