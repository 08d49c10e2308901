"""Operations on the cluster's health, quotas and tasks."""

from typing import TYPE_CHECKING

from msgspec.structs import asdict

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.common.tasks.records import TaskDetails, TaskRecord
from plasmacloud.vmc.service import tasks
from plasmacloud.vmc.service.task_history import TaskFilter, read_history, read_task
from plasmacloud.vmc.service.tasks import Task

if TYPE_CHECKING:
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota


class ClusterOperations(CloudAccess):
    """The part of `Cloud` that covers the cluster's health, quotas and tasks."""

    async def status(self) -> "StatusReport":
        if self._api:
            from plasmacloud.operations.api.status import StatusReport

            return await self._api.get("/v1/status", StatusReport)
        from plasmacloud.operations.api.status import cluster_report
        from plasmacloud.operations.health.overview import build_overview
        from plasmacloud.operations.health.snapshot_watcher import read_snapshot

        return cluster_report(build_overview(await read_snapshot(self._client)))

    async def doctor(self) -> "list[Advice]":
        if self._api:
            from plasmacloud.operations.health.advice import Advice

            return await self._api.get("/v1/doctor", list[Advice])
        from plasmacloud.operations.api.examination import examine

        return await examine(self._client, self._tls)

    async def quotas(self) -> "list[ProjectQuota]":
        from plasmacloud.vmc.service.projects import limits

        if self._api:
            return await self._api.get("/v1/quotas", list[limits.ProjectQuota])
        return await limits.list_quotas(self._client)

    async def quota(self, project: str) -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        if self._api:
            return await self._api.get(at("quotas", project), limits.ProjectQuota)
        return await limits.read_quota(self._client, project)

    async def change_limits(self, project: str, change: "LimitsChange") -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        if self._api:
            return await self._api.call("PATCH", at("quotas", project), limits.ProjectQuota, change)
        return await limits.change_limits(self._client, project, change.applied_to)

    async def tasks(self) -> list[Task]:
        if self._api:
            return await self._api.get("/v1/tasks", list[Task])
        return await tasks.read_tasks(self._client)

    async def task_history(self, wanted: TaskFilter, limit: int) -> list[TaskRecord]:
        if self._api:
            query = {name: value for name, value in asdict(wanted).items() if value}
            return await self._api.get("/v1/tasks/history", list[TaskRecord], query | {"limit": limit})
        return await read_history(self._client, wanted, limit)

    async def task(self, task_id: str) -> TaskDetails:
        if self._api:
            return await self._api.get(at("tasks", "history", task_id), TaskDetails)
        return await read_task(self._client, task_id)

    async def cancel_task(self, task: Task) -> None:
        if self._api:
            await self._api.call("POST", at("tasks", task.kind, task.subject, "cancel"), object)
        else:
            await tasks.cancel(self._client, task, self._tls)
