"""The agent's heartbeat: a key on a lease that only the agent's event loop renews."""

import asyncio
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client
from plasmacloud.client.errors import LeaseNotFound
from plasmacloud.control.condition_publisher import LEASE_S
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE

_RENEW_EVERY_S: Final = 2.0
_RENEWALS_PER_READ: Final = 3


class Heartbeat:
    """The lease is never revoked, so that an agent that is replaced promptly leaves no gap."""

    def __init__(self, client: Client, host: str) -> None:
        self._client = client
        self._key = report_key(host, HEARTBEAT_SOURCE)
        self._lease = 0

    async def publish(self) -> None:
        """Write the key on a new lease. Raises `ClientError`."""
        lease = await self._client.lease_grant(failure_timeout_s(LEASE_S), timeout=LEASE_S / 2)
        await self._client.put(self._key, encode_report(()), lease=lease.id, timeout=LEASE_S / 2)
        self._lease = lease.id

    async def run(self) -> None:
        """Keep the key in the store until cancelled. Raises `ClientError`."""
        while True:
            try:
                for _ in range(_RENEWALS_PER_READ):
                    await self._client.lease_keep_alive(self._lease, timeout=_RENEW_EVERY_S)
                    await asyncio.sleep(until_tick_s(_RENEW_EVERY_S))
                # A delayed write of an earlier attempt or agent may have moved the key to an abandoned lease.
                stored = (await self._client.get(self._key, timeout=_RENEW_EVERY_S)).first
            except LeaseNotFound:
                stored = None
            if stored is None or stored.lease != self._lease:
                await self.publish()
