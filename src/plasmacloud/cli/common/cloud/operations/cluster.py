"""Operations on the cluster's health, quotas and tasks."""

from typing import TYPE_CHECKING

from msgspec.structs import asdict

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.cli.common.cloud.transport import ApiRefused
from plasmacloud.client.errors import RequestRefused
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.common.tasks.records import TaskDetails, TaskRecord
from plasmacloud.vmc.service.task_history import TaskFilter
from plasmacloud.vmc.service.tasks import Task

if TYPE_CHECKING:
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota


class ClusterOperations(CloudAccess):
    """The part of `Cloud` that covers the cluster's health, quotas and tasks."""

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
            if refused.kind not in ("not-found", "forbidden"):  # A server of release 0.4.0 lacks the route.
                raise
            return False

    async def quotas(self) -> "list[ProjectQuota]":
        from plasmacloud.vmc.service.projects import limits

        return await self._api.get("/v1/quotas", list[limits.ProjectQuota])

    async def quota(self, project: str) -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        return await self._api.get(at("quotas", project), limits.ProjectQuota)

    async def change_limits(self, project: str, change: "LimitsChange") -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        return await self._api.call("PATCH", at("quotas", project), limits.ProjectQuota, change)

    async def tasks(self) -> list[Task]:
        return await self._api.get("/v1/tasks", list[Task])

    async def task_history(self, wanted: TaskFilter, limit: int) -> list[TaskRecord]:
        query = {name: value for name, value in asdict(wanted).items() if value}
        return await self._api.get("/v1/tasks/history", list[TaskRecord], query | {"limit": limit})

    async def task(self, task_id: str) -> TaskDetails:
        return await self._api.get(at("tasks", "history", task_id), TaskDetails)

    async def cancel_task(self, task: Task) -> None:
        await self._api.call("POST", at("tasks", task.kind, task.subject, "cancel"), object)
