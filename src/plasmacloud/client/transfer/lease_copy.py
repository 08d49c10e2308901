"""Leases of one store in another, under the same ids.

A program that changes over to the other store goes on renewing the lease that it has, and keeps its keys. Until then
somebody has to renew it there: `run` does, as long as the lease exists at its origin.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from plasmacloud.client.client import Client
from plasmacloud.client.errors import ClientError, LeaseNotFound, RequestRefused
from plasmacloud.client.transfer.source import Origin

_LOOK_S: Final = 1.0
_AT_ONCE: Final = 16
_EXISTS: Final = "etcdserver: lease already exists"


class LeaseCopies:
    """The leases of ``origin`` in ``target``. ``count``: how many were copied."""

    def __init__(self, origin: Origin, target: Client) -> None:
        self._origin = origin
        self._target = target
        self._renewed: dict[int, tuple[int, float]] = {}  # id -> (seconds that it lasts, loop time of the renewal)
        self._turns = asyncio.Semaphore(_AT_ONCE)
        self.count = 0

    async def copy_all(self) -> None:
        """All that exist now, also those without keys: their owners may be about to use them."""
        await self._each(lease for lease in await self._origin.leases() if lease not in self._renewed)

    async def ensure(self, lease_id: int) -> bool:
        """Have the lease at the target. False: it is over at its origin, and its keys are about to go."""
        if lease_id in self._renewed:
            return True
        ttl_s = await self._origin.lease_ttl_s(lease_id)
        if ttl_s <= 0:
            return False
        await self._grant(lease_id, ttl_s)
        self.count += 1
        return True

    async def run(self) -> None:
        """Renew them until this is cancelled. A store that does not answer is asked again."""
        while True:
            await asyncio.sleep(_LOOK_S)
            try:
                await self._look()
            except ClientError:
                continue

    async def _look(self) -> None:
        alive = set(await self._origin.leases())
        for gone in self._renewed.keys() - alive:
            del self._renewed[gone]  # it ends at the target by itself
        now = asyncio.get_running_loop().time()
        due = [lease for lease, (ttl_s, at) in self._renewed.items() if now - at > ttl_s / 4]
        await self._each([*due, *(alive - self._renewed.keys())])

    async def _each(self, leases: Iterable[int]) -> None:
        await asyncio.gather(*map(self._care, leases))

    async def _care(self, lease_id: int) -> None:
        async with self._turns:
            if lease_id not in self._renewed:
                await self.ensure(lease_id)
                return
            ttl_s, _ = self._renewed[lease_id]
            try:
                await self._target.lease_keep_alive(lease_id)
            except LeaseNotFound:
                await self._grant(lease_id, ttl_s)  # its keys are gone: the comparison at the end finds them
            else:
                self._renewed[lease_id] = (ttl_s, asyncio.get_running_loop().time())

    async def _grant(self, lease_id: int, ttl_s: int) -> None:
        try:
            await self._target.lease_grant(ttl_s, lease_id)
        except RequestRefused as error:
            if error.reason != _EXISTS:
                raise
            await self._target.lease_keep_alive(lease_id)  # of an earlier copy
        self._renewed[lease_id] = (ttl_s, asyncio.get_running_loop().time())
