"""The job that runs a `TenantForwarder` for each forwarded tenant whose first region this store leads.

One store forwards all regions of a tenant, because receivers built on Prometheus need a common order of time.
"""

import asyncio
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.control.duties import repeat
from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.sites.status import ReplicationStatus
from plasmacloud.flaredb.sites.tenant_forwarder import TenantForwarder

_EVERY_S: Final = 0.5


class SampleForwarder:
    """The forwarders of one store."""

    def __init__(self, store: RegionStore, router: RegionRouter) -> None:
        self._store = store
        self._router = router
        self._forwarders: dict[str, TenantForwarder] = {}
        self._refused_earlier = 0

    @property
    def refused(self) -> int:
        """The number of requests that were refused permanently."""
        return self._refused_earlier + sum(each.refused for each in self._forwarders.values())

    def statuses(self) -> list[ReplicationStatus]:
        return [status for each in self._forwarders.values() if (status := each.status()) is not None]

    def lags_s(self) -> dict[str, float]:
        return {status.tenant: status.lag_s or 0.0 for status in self.statuses()}

    async def run(self) -> None:
        """Start and stop forwarders as tenants and leaders change, until cancelled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                leading = {member for member, replica in self._store.replicas.items() if replica.group.leads}
                names = {
                    tenant.name
                    for tenant in self._router.links.map.tenants.values()
                    if tenant.forward and tenant.regions and leading.intersection(tenant.regions[0].members)
                }
                await cancel_all(*(tasks.pop(name) for name in tasks.keys() - names))
                for name in names - tasks.keys():
                    tasks[name] = asyncio.create_task(self._forward(name))
                await asyncio.sleep(_EVERY_S)
        finally:
            await cancel_all(*tasks.values())

    async def _forward(self, name: str) -> None:
        forwarder = self._forwarders[name] = TenantForwarder(self._router, name)
        try:
            await repeat(f"forwarding tenant {name}", forwarder.catch_up, _EVERY_S)
        finally:
            self._refused_earlier += self._forwarders.pop(name).refused
            await forwarder.close()
