"""A client that keeps writing to whichever site is the primary, and remembers what was acknowledged."""

import asyncio
import itertools
import time
from typing import Final

from plasmacloud.lab.targets.sites.rig import Site
from plasmacloud.lab.targets.sites.service import SiteService

RATE_PER_S: Final = 5


class SiteLoad:
    """The writes to one service. ``expected`` has the acknowledged values, and ``acknowledged_s`` their times."""

    def __init__(self, service: SiteService) -> None:
        self.service = service
        self.expected: dict[int, int] = {}
        self.acknowledged_s: dict[int, float] = {}
        self._keys = itertools.count()

    async def run(self, *sites: Site) -> None:
        """Write new keys until cancelled. After a failure, try the next site, as a load balancer would."""
        for site in itertools.cycle(sites):
            acknowledged = True
            while acknowledged:
                acknowledged = await self.write(site, key := next(self._keys), key)
                await asyncio.sleep(1 / RATE_PER_S)

    async def write(self, site: Site, key: int, value: int) -> bool:
        if acknowledged := await self.service.write(site, key, value):
            self.expected[key] = value
            self.acknowledged_s.setdefault(key, time.monotonic())
        return acknowledged

    async def missing_at(self, site: Site) -> list[int]:
        """Return the keys that were acknowledged before this call, and are absent or wrong at a site."""
        expected, stored = dict(self.expected), await self.service.read(site)
        return [key for key, value in expected.items() if stored.get(key) != value]

    async def wait_for_writes(self, count: int) -> None:
        target = len(self.expected) + count

        async def reached() -> bool:
            return len(self.expected) >= target

        await self.service.rig.until(f"{count} more writes of {self.service.name} are acknowledged", reached)

    async def wait_for_copy(self, site: Site) -> None:
        """Wait until a site has everything that is acknowledged now."""
        keys = set(self.expected)

        async def complete() -> bool:
            return keys.isdisjoint(await self.missing_at(site))

        await self.service.rig.until(f"site {site.name} has all {self.service.name}", complete)
