"""Records the usage of VMs, hosts and pools in a tenant of its own.

The default tenant is readable by every viewer of the project ``default``, but these series cover all projects. No
project that owns VMs can have this tenant's name, so reading it needs a global role.
"""

import asyncio
import time
from typing import Final

from plasmacloud.client import Client
from plasmacloud.flaredb.formats.exposition import read_exposition
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.jobs.scraper import SeriesFeed
from plasmacloud.flaredb.operations import create_tenant
from plasmacloud.flaredb.records import DEFAULT_TENANT, USAGE_TENANT, RegionMap, Tenant

_RETENTION_MS: Final = 35 * 86_400_000


async def record_usage(client: Client, now: RegionMap, feed: SeriesFeed, page: bytes) -> None:
    """Write a page in Prometheus' text format. The first page that has samples creates the tenant instead."""
    at_ms, tenant = time.time_ns() // 1_000_000, now.tenants.get(USAGE_TENANT)
    if tenant is None:
        default = now.tenants.get(DEFAULT_TENANT)
        # A tenant that has to wait for stores would make all of FlareDB unready.
        if page and default is not None and len(now.stores) >= default.copies:
            await create_tenant(client, Tenant(name=USAGE_TENANT, copies=default.copies, retention_ms=_RETENTION_MS))
    elif tenant.regions:
        samples = read_exposition(page.decode(), at_ms, {}, Rejections())
        values = await asyncio.to_thread(lambda: {key: value for key, _, value in samples})
        await feed.write(USAGE_TENANT, "usage", values, at_ms)
