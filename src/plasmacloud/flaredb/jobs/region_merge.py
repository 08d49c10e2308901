"""Region merges: copy the samples of a region that owns no slots into the preceding region, then remove it."""

import functools

from plasmacloud.client import Client
from plasmacloud.flaredb.jobs.placement_driver import commit
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.node.split_fence import confirm_regions
from plasmacloud.flaredb.operations import update_tenant
from plasmacloud.flaredb.records import CURSORS, Tenant
from plasmacloud.flaredb.storage.commands import FreezeRegion, Selection
from plasmacloud.flaredb.storage.samples import FOREVER


async def merge_regions(client: Client, router: RegionRouter, writer: SampleWriter) -> None:
    """Complete all pending merges. Each region is frozen first, so that a stale store cannot write after the copy."""
    for tenant, region in router.links.map.regions():
        if region.first == region.end:
            await router.propose(tenant.name, region, FreezeRegion())
            heir = tenant.heir_of(region)
            async for page in router.scan(tenant.name, Selection([[]], 0, FOREVER, PAGE_SAMPLES), region):
                if router.tenant(tenant.name).slot_ranges != tenant.slot_ranges:
                    return  # The merge has already finished, and this page could undo later corrections.
                await writer.write(tenant.name, page.as_batch(), limited=False, into=heir)
            if (latest := router.tenant(tenant.name)).epoch:
                await commit(router, latest, latest.without_merged(region.id))
            else:
                await update_tenant(client, tenant.name, functools.partial(Tenant.without_merged, number=region.id))
                await confirm_regions(router, tenant.without_merged(region.id), heir)
            await client.delete(f"{CURSORS}{tenant.name}/forward/{region.id}")
