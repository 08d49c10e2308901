"""The fence that keeps a store that has missed a region split from acknowledging writes to the old region.

Only tenants without an epoch use it: those of release 0.4.0 or earlier, until their regions have settled after an
upgrade or a restore.

Reads prefer the later of two regions, so a correction that went to the old region would be lost. A store therefore
tells the earlier regions where their slots end before it writes to a later one. They answer `FENCED` to any store that
assumes more slots, and that store acknowledges the write only if ChainFire confirms its regions.

A merge, or a restore of ChainFire, gives a region more slots again. Its fence is then lifted by compare-and-swap, with
a version that was read before ChainFire's confirmation. The fence of a later split either changes that version or is
set after the swap, so it stays in effect in both cases.
"""

from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.records import Region, Tenant
from plasmacloud.flaredb.storage.commands import OUTDATED, RegisterSeries


async def set_fences(router: RegionRouter, tenant: Tenant) -> None:
    """Tell each region that has a successor where its slots end."""
    for region in tenant.regions[:-1]:
        await router.propose(tenant.name, region, _fence(region))


async def confirm_regions(router: RegionRouter, tenant: Tenant, region: Region) -> bool:
    """Return whether the regions of ``tenant`` are current, and if so lift the fence of ``region`` to its end.

    The fence stays during a merge, whose copy could overwrite the corrections of a store that knows nothing of it.
    """
    version = await router.propose(tenant.name, region, _fence(region))
    if not await router.refresh(tenant.name):
        raise RegionUnavailable(
            f"the regions of tenant {tenant.name} have changed, and this store cannot reach ChainFire; try again"
        )
    if version == OUTDATED or router.tenant(tenant.name).slot_ranges != tenant.slot_ranges:
        return False
    if all(each.first < each.end for each in tenant.regions):
        await router.propose(tenant.name, region, _fence(region, lifts=int.from_bytes(version)))
    return True


def _fence(region: Region, lifts: int = 0) -> RegisterSeries:
    return RegisterSeries([], 0, (region.first, region.end), 0, lifts=lifts)
