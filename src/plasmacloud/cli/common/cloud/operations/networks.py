"""Operations on networks."""

import math
from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.client.errors import Unavailable
from plasmacloud.common.authorization.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.operations.api.networks import PacketTrace


class NetworkOperations(CloudAccess):
    """The part of `Cloud` that covers networks."""

    async def end_trial(self, project: str, *, keep: bool) -> "Change":
        from plasmacloud.common.network_model.changes import Change, end_trial

        if self._api:
            return await self._api.call(
                "POST", at("topology", "confirm" if keep else "revert"), Change, query={"project": project}
            )
        return await end_trial(self._client, keep=keep, project=project or None)

    async def hosts_behind(self, revision: int, within_s: float) -> list[str]:
        """Wait until all live hosts have applied a network change, and return those that have not."""
        from plasmacloud.common.network_model.changes import hosts_behind

        if self._api:
            try:
                query = {"revision": revision, "seconds": math.ceil(within_s)}
                return await self._api.get("/v1/topology/hosts-behind", list[str], query)
            except Unavailable:  # The change is stored even if the wait fails.
                return ["any host"]
        return await hosts_behind(self._client, revision, within_s)

    async def trace(self, source: str, destination: str, service: str, project: str) -> "PacketTrace":
        from plasmacloud.operations.api.networks import PacketTrace, trace_packet

        if self._api:
            query = {"from": source, "to": destination, "service": service, "project": project}
            return await self._api.get("/v1/topology/checked-trace", PacketTrace, query)
        return await trace_packet(self._client, source, destination, service, project, self._tls)

    async def remove_network_host(self, host: str) -> None:
        from plasmacloud.common.network_model.changes import remove_host

        if self._api:
            await self._api.call("DELETE", at("topology", "hosts", host), object)
        else:
            await remove_host(self._client, host)

    async def rebuild_networks(self) -> None:
        from plasmacloud.operations.api.networks import rebuild_databases

        if self._api:
            await self._api.call("POST", "/v1/topology/rebuild", object)
        else:
            await rebuild_databases(self._client)
