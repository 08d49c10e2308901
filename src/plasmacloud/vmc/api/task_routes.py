"""The ``/v1/tasks`` routes: list and cancel running tasks, and read the task history."""

from typing import Annotated, Any, Final

from litestar import get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.common.tasks.records import TaskDetails, TaskRecord, TaskState
from plasmacloud.common.tasks.store import MAX_TASKS
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service import tasks
from plasmacloud.vmc.service.task_history import NoSuchTask, TaskFilter, read_history, read_task
from plasmacloud.vmc.service.tasks import Task
from plasmacloud.vmc.service.visibility import in_project

_TO_CANCEL: Final = {"drain": "host.drain", "rebalance": "cluster.change", "migrate": "vm.migrate", "move": "vm.put"}
"""The action that cancelling each kind of task amounts to. Cancelling any other kind stops its VM."""
_Project = Annotated[str, QueryParameter(name="project", description="List only the tasks of this project's VMs.")]
_Subject = Annotated[str, QueryParameter(name="subject", description="The name of a VM, image, host, pool or job.")]
_Kind = Annotated[str, QueryParameter(name="kind", description="The kind of task, such as migrate or backup.")]
_User = Annotated[str, QueryParameter(name="user", description="The user who started the task.")]
_State = Annotated[TaskState | None, QueryParameter(name="state", description="The state of the task.")]
_Limit = Annotated[int, QueryParameter(name="limit", ge=1, le=MAX_TASKS, description="The most tasks to return.")]
_TASKS: dict[str, Any] = {"opt": lists("vm.read"), "tags": ["tasks"]}


@get("/v1/tasks", summary="List running tasks", responses=refusals(STORE), **_TASKS)
async def list_tasks(client: Client, scope: Scope, project: _Project = "") -> list[Task]:
    """Return the long-running tasks that the caller may see, regardless of who started them."""
    return [it for it in await tasks.read_tasks(client, actor_of(scope)) if in_project(it.subject, project)]


@post(
    "/v1/tasks/{kind:str}/{subject:str}/cancel",
    status_code=204,
    summary="Cancel a task",
    responses=refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    **_TASKS,
)
async def cancel_task(kind: str, subject: str, client: Client, pools: PoolAccess, scope: Scope) -> None:
    """Stop a starting VM, abort a migration, undrain a host or stop a rebalance. This needs the matching permission."""
    require(scope, _TO_CANCEL.get(kind, "vm.stop"), subject)
    task = next((each for each in await tasks.read_tasks(client) if each.id == f"{kind}/{subject}"), None)
    if task is None:
        hint = "it may have finished; see `plasma task list`"
        raise Problem(NOT_FOUND, f"no task {f'{kind}/{subject}'!r} is running", hint=hint)
    await tasks.cancel(client, task, pools.tls)


@get("/v1/tasks/history", summary="List the task history", responses=refusals(STORE), **_TASKS)
async def list_task_history(
    client: Client,
    scope: Scope,
    project: _Project = "",
    subject: _Subject = "",
    kind: _Kind = "",
    user: _User = "",
    task_state: _State = None,
    limit: _Limit = 100,
) -> list[TaskRecord]:
    """Return the running tasks and then the finished ones, newest first. Other users' names need ``audit.read``."""
    wanted = TaskFilter(project=project, subject=subject, kind=kind, user=user, state=task_state or "")
    return await read_history(client, wanted, limit, actor_of(scope))


@get("/v1/tasks/history/{task_id:str}", summary="Show a task", responses=refusals(NOT_FOUND, STORE), **_TASKS)
async def get_task(task_id: str, client: Client, scope: Scope) -> TaskDetails:
    """Return a running or finished task with its log."""
    try:
        return await read_task(client, task_id, actor_of(scope))
    except NoSuchTask as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None
