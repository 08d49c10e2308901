"""Operations on the cluster's health and tasks."""

from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.identity.api_paths import at
from plasmacloud.vmc.service.tasks import Task

if TYPE_CHECKING:
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.vmc.service.slowness.rates import VmUsage


class ClusterOperations(CloudAccess):
    """The part of `Cloud` that covers the cluster's health and tasks."""

    async def status(self) -> "StatusReport":
        from plasmacloud.operations.api.status import StatusReport

        return await self._api.get("/v1/status", StatusReport)

    async def doctor(self) -> "list[Advice]":
        from plasmacloud.operations.health.advice import Advice

        return await self._api.get("/v1/doctor", list[Advice])

    async def usage(self) -> "dict[str, VmUsage]":
        from plasmacloud.vmc.service.slowness.rates import VmUsage

        return await self._api.get("/v1/vm-usage", dict[str, VmUsage])

    async def tasks(self) -> list[Task]:
        return await self._api.get("/v1/tasks", list[Task])

    async def cancel_task(self, task: Task) -> None:
        await self._api.call("POST", at("tasks", task.kind, task.subject, "cancel"), object)
