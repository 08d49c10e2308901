"""Copying of leases to another store under the same IDs.

A program that switches to the target store continues to renew its existing lease and keeps its keys. Until then,
`LeaseCopies.run` renews the copy for as long as the lease exists in the source store.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from plasmacloud.client.client import Client
from plasmacloud.client.errors import ClientError, LeaseNotFound, RequestRefused
from plasmacloud.client.transfer.source import Origin

_POLL_INTERVAL_S: Final = 1.0
_MAX_IN_FLIGHT: Final = 16
_EXISTS: Final = "etcdserver: lease already exists"


class LeaseCopies:
    """Copies of the leases of ``origin`` in ``target``. ``count`` is the number copied."""

    def __init__(self, origin: Origin, target: Client) -> None:
        self._origin = origin
        self._target = target
        self._renewed: dict[int, tuple[int, float]] = {}  # ID -> (TTL in seconds, loop time of the last renewal)
        self._slots = asyncio.Semaphore(_MAX_IN_FLIGHT)
        self.count = 0

    async def copy_all(self) -> None:
        """Copy all current leases, including those without keys, which their owners may be about to use."""
        await self._each(lease for lease in await self._origin.leases() if lease not in self._renewed)

    async def ensure(self, lease_id: int) -> bool:
        """Copy a lease to the target if necessary. Return False if it has already ended in the source."""
        if lease_id in self._renewed:
            return True
        ttl_s = await self._origin.lease_ttl_s(lease_id)
        if ttl_s <= 0:
            return False
        await self._grant(lease_id, ttl_s)
        self.count += 1
        return True

    async def run(self) -> None:
        """Renew the copies and copy new leases until cancelled, retrying after errors."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            try:
                await self._poll()
            except ClientError:
                continue

    async def _poll(self) -> None:
        alive = set(await self._origin.leases())
        for gone in self._renewed.keys() - alive:
            del self._renewed[gone]  # the copy expires by itself
        now = asyncio.get_running_loop().time()
        due = [lease for lease, (ttl_s, at) in self._renewed.items() if now - at > ttl_s / 4]
        await self._each([*due, *(alive - self._renewed.keys())])

    async def _each(self, leases: Iterable[int]) -> None:
        await asyncio.gather(*map(self._copy_or_renew, leases))

    async def _copy_or_renew(self, lease_id: int) -> None:
        async with self._slots:
            if lease_id not in self._renewed:
                await self.ensure(lease_id)
                return
            ttl_s, _ = self._renewed[lease_id]
            try:
                await self._target.lease_keep_alive(lease_id)
            except LeaseNotFound:
                await self._grant(lease_id, ttl_s)  # its keys are gone; the final comparison restores them
            else:
                self._renewed[lease_id] = (ttl_s, asyncio.get_running_loop().time())

    async def _grant(self, lease_id: int, ttl_s: int) -> None:
        try:
            await self._target.lease_grant(ttl_s, lease_id)
        except RequestRefused as error:
            if error.reason != _EXISTS:
                raise
            await self._target.lease_keep_alive(lease_id)  # left by an earlier copy
        self._renewed[lease_id] = (ttl_s, asyncio.get_running_loop().time())
