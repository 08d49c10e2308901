"""The ``/v1/tasks`` routes: list and cancel long-running tasks."""

from typing import Annotated, Final

from litestar import get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import actor_of, lists, require
from plasmacloud.common.http_api.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem, refusals
from plasmacloud.vmc.api.snapshot_routes import PoolAccess
from plasmacloud.vmc.service import tasks
from plasmacloud.vmc.service.requests.host_views import sees_task
from plasmacloud.vmc.service.tasks import Task
from plasmacloud.vmc.service.visibility import in_project

_TO_CANCEL: Final = {"drain": "host.drain", "rebalance": "cluster.change", "migrate": "vm.migrate", "move": "vm.put"}
"""The action that cancelling each kind of task amounts to. Cancelling any other kind stops its VM."""
_Project = Annotated[str, QueryParameter(name="project", description="List only the tasks of this project's VMs.")]


@get("/v1/tasks", summary="List running tasks", responses=refusals(STORE), opt=lists("vm.read"), tags=["tasks"])
async def list_tasks(client: Client, scope: Scope, project: _Project = "") -> list[Task]:
    """Return the long-running tasks that the caller may see, regardless of who started them."""
    actor = actor_of(scope)
    return [it for it in await tasks.read_tasks(client) if sees_task(actor, it) and in_project(it.subject, project)]


@post(
    "/v1/tasks/{kind:str}/{subject:str}/cancel",
    status_code=204,
    summary="Cancel a task",
    responses=refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    opt=lists("vm.read"),
    tags=["tasks"],
)
async def cancel_task(kind: str, subject: str, client: Client, pools: PoolAccess, scope: Scope) -> None:
    """Stop a starting VM, abort a migration, undrain a host or stop a rebalance. This needs the matching permission."""
    require(scope, _TO_CANCEL.get(kind, "vm.stop"), subject)
    task = next((each for each in await tasks.read_tasks(client) if each.id == f"{kind}/{subject}"), None)
    if task is None:
        hint = "it may have finished; see `plasma task list`"
        raise Problem(NOT_FOUND, f"no task {f'{kind}/{subject}'!r} is running", hint=hint)
    await tasks.cancel(client, task, pools.tls)


TASK_ROUTES = (list_tasks, cancel_task)
