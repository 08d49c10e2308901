"""Operations on pools, drives and replicas."""

from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.vmc.model.scrubs import ScrubRequest

if TYPE_CHECKING:
    from plasmacloud.vmc.service.requests.pool_requests import DriveDrain, OrphanedDisk, RebalancePlan


class PoolOperations(CloudAccess):
    """The part of `Cloud` that covers pools, drives and replicas."""

    async def scrub(self, pool: str, *, cancel: bool) -> ScrubRequest:

        path = at("pools", pool, "scrub")
        return await self._api.call("POST", path, ScrubRequest, query={"cancel": cancel}, repeatable=True)

    async def drain_drive(self, request: "DriveDrain") -> "DriveDrain":
        from plasmacloud.vmc.service.requests.pool_requests import DriveDrain

        return await self._api.call("POST", at("drives", "drain"), DriveDrain, request, repeatable=True)

    async def rebalance(self, pool: str, *, dry_run: bool) -> "RebalancePlan":
        from plasmacloud.vmc.service.requests.pool_requests import RebalancePlan

        path = at("pools", pool, "rebalance")
        return await self._api.call("POST", path, RebalancePlan, query={"dry_run": dry_run}, repeatable=True)

    async def promote(self, vm: str, server: str, *, accept_data_loss: bool) -> str:
        """Promote an outdated replica, or only check that it is possible. Return its server."""
        from plasmacloud.vmc.service.requests.pool_requests import PromotionAnswer, PromotionRequest

        body = PromotionRequest(server=server, accept_data_loss=accept_data_loss)
        return (await self._api.call("POST", at("vms", vm, "promote-replica"), PromotionAnswer, body)).server

    async def orphans(self) -> "list[OrphanedDisk]":
        from plasmacloud.vmc.service.requests.pool_requests import OrphanedDisk

        return await self._api.get("/v1/orphaned-disks", list[OrphanedDisk])

    async def adopt(self, disk: str, name: str) -> "OrphanedDisk":
        """Recreate the VM of a disk that the store does not know."""
        from plasmacloud.vmc.service.requests.pool_requests import AdoptionRequest, OrphanedDisk

        body = AdoptionRequest(disk=disk, name=name)
        return await self._api.call("POST", "/v1/orphaned-disks/adopt", OrphanedDisk, body)
