"""Operations on the cluster's health and tasks."""

from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.cli.common.cloud.transport import ApiRefused
from plasmacloud.client.errors import RequestRefused
from plasmacloud.identity.api_paths import at
from plasmacloud.vmc.service.tasks import Task

if TYPE_CHECKING:
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice


class ClusterOperations(CloudAccess):
    """The part of `Cloud` that covers the cluster's health and tasks."""

    async def status(self) -> "StatusReport":
        from plasmacloud.operations.api.status import StatusReport

        return await self._api.get("/v1/status", StatusReport)

    async def doctor(self) -> "list[Advice]":
        from plasmacloud.operations.health.advice import Advice

        return await self._api.get("/v1/doctor", list[Advice])

    async def has_prompts(self) -> bool:
        try:
            return (await self._api.get("/v1/cluster/prompts", dict[str, bool]))["ask"]
        except RequestRefused:  # The user of the store may read only the keys of one service.
            return False
        except ApiRefused as refused:
            if refused.kind != "forbidden":
                raise
            return False

    async def tasks(self) -> list[Task]:
        return await self._api.get("/v1/tasks", list[Task])

    async def cancel_task(self, task: Task) -> None:
        await self._api.call("POST", at("tasks", task.kind, task.subject, "cancel"), object)
