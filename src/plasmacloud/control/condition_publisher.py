"""Keeps one source's report of conditions in the store."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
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
    while True:
        try:
            if tuple(current()):
                await _publish_until_healthy(client, report_key(machine, source), current, poll_s)
        except ClientError as error:
            log.debug("cannot publish conditions; retrying", source=source, error=str(error))
        await asyncio.sleep(poll_s)


async def _publish_until_healthy(
    client: Client, key: str, current: Callable[[], Iterable[Condition]], poll_s: float
) -> None:
    published = b""
    async with client.lease(failure_timeout_s(LEASE_S)) as lease:
        while not lease.lost.is_set() and (conditions := tuple(current())):
            if (report := encode_report(conditions)) != published:
                await client.put(key, report, lease=lease.id)
                published = report
            await asyncio.sleep(poll_s)
