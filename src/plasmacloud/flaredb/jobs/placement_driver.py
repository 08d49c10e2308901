"""The placement driver: it commits each change in the tenant's first region, and keeps the directory up to date.

`plasmacloud.flaredb.records` explains the protocol, and `plasmacloud.flaredb.placement` makes the decisions.
"""

import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Leadership, Txn, put
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.operations import remove_tenant, write_tenant
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import DELETED, RETIRED, RegionMap, Tenant
from plasmacloud.flaredb.restored_placement import is_contradicted

_IDLE_S: Final = 0.5
_MIRROR_S: Final = 5.0

log = get_logger("flaredb")


async def commit(router: RegionRouter, before: Tenant, after: Tenant) -> Tenant | None:
    """Commit ``after`` as the next epoch and return it. Return None if another change has taken that epoch."""
    after = replace(after.stamped(before), epoch=before.epoch + 1)
    if await router.describe(after, after.regions[0]) != after:
        return None
    for member in before.members - after.members:  # Its store may have been offline since before the first epoch.
        await router.client.put(f"{RETIRED}{member}", "")
    return after


def directory_update(now: RegionMap) -> Txn | None:
    """Return the next transaction that brings the directory up to date, or None if it is."""
    for stored in now.directory.values():
        if stored.identity in now.deleted:
            return remove_tenant(now, stored)
    for name, tenant in now.tenants.items():
        if tenant != now.directory.get(name):
            return write_tenant(now, tenant, tenant)
    keys = (f"{DELETED}{identity}" for identity in now.deleted)
    return next((Txn().then(put(key)) for key in keys if key not in now.view), None)


class PlacementDriver:
    """The driver of one term of leadership."""

    def __init__(self, router: RegionRouter, placement: RegionPlacement, leadership: Leadership) -> None:
        self._router, self._links, self._placement, self._leadership = router, router.links, placement, leadership
        self._committed: dict[str, Tenant | None] = {}

    async def step(self) -> None:
        """Make the next change, or wait briefly for a reason to make one. May raise `PlasmaError`."""
        await self._catch_up(self._leadership.won_at)
        now, revision = self._links.map, self._links.mirror.revision
        proposal = self._placement.decide(now, time.monotonic())
        if (update := directory_update(now)) is not None:
            await self._write(update)
        elif proposal is not None:
            await self._change(now, *proposal)
        elif (tenant := self._uncommitted(now)) is not None:
            self._committed[tenant.name] = await commit(self._router, tenant, tenant)
        else:
            for tenant, region in now.regions():
                if now.leader(region) and now.epoch_of(region) < tenant.epoch:
                    await self._router.describe(tenant, region)
            await self._links.mirror.changed(revision, _IDLE_S)

    def _uncommitted(self, now: RegionMap) -> Tenant | None:
        """Return a tenant whose first region may lack its latest settings, or its first descriptor."""
        for name, tenant in now.tenants.items():
            if not tenant.regions or not now.leader(tenant.regions[0]) or tenant == self._committed.get(name):
                continue
            if self._uses_epochs(now, tenant):
                return tenant
        return None

    def _uses_epochs(self, now: RegionMap, tenant: Tenant) -> bool:
        """Return whether to commit in the first region. Moves and merges that began in the directory end there."""
        is_steady = all(now.is_settled(each) and each.first < each.end for each in tenant.regions)
        return tenant.epoch > 0 or (is_steady and not is_contradicted(now, tenant))

    async def _change(self, now: RegionMap, after: Tenant, reason: str) -> None:
        before = now.tenants[after.name]
        log.info(f"{after.name}: {reason}")
        if not before.regions:
            await self._write(write_tenant(now, before, replace(after, epoch=1)))
        elif self._uses_epochs(now, before):
            self._committed[after.name] = await commit(self._router, before, after)
        else:
            await self._write(write_tenant(now, before, after))

    async def _write(self, txn: Txn) -> None:
        result = await self._router.client.txn(Txn().when(self._leadership.fence).then(txn))
        if not result.succeeded:
            self._leadership.resign("the fence does not hold")
        await self._catch_up(result.header.revision)

    async def _catch_up(self, revision: int) -> None:
        if not await self._links.mirror.reached(revision, _MIRROR_S):
            raise RegionUnavailable("this store's copy of the records in ChainFire is not being updated")
