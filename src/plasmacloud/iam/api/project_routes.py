"""``/v1/projects``, ``/v1/bindings``, ``/v1/decision`` and ``/v1/log``: who may do what, why, and who has said so."""

from typing import Annotated

from litestar import Controller, delete, get, put
from litestar.params import QueryParameter

from plasmacloud.client import Client
from plasmacloud.common.authorization.decisions import Decision, decide
from plasmacloud.common.authorization.guard import IDENTIFIED, needs
from plasmacloud.common.authorization.records import DEFAULT_PROJECT, EVERYWHERE, Binding, Change, Policy, Project
from plasmacloud.common.authorization.verifier import Caller
from plasmacloud.common.http_api.problems import (
    CONFLICT,
    FORBIDDEN,
    NOT_FOUND,
    STORE,
    UNAUTHENTICATED,
    Problem,
    refusals,
)
from plasmacloud.iam import plans
from plasmacloud.iam.api.bodies import Described, PolicyText, RoleGiven
from plasmacloud.iam.changes import change, read_log, read_now

_READS = refusals(UNAUTHENTICATED, FORBIDDEN, STORE)
_CHANGES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, STORE)
_Limit = Annotated[int, QueryParameter(name="limit", ge=1, le=1000, description="The most that are wanted.")]
_READ, _CHANGE, _BIND = needs("iam.read"), needs("iam.change"), needs("iam.bind")


class ProjectRoutes(Controller):
    """What roles are about."""

    path = "/v1/projects"
    tags = ["roles"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All projects", responses=_READS, opt=_READ)
    async def list_projects(self, client: Client) -> list[Project]:
        """By name."""
        return [*(await read_now(client)).projects.values()]

    @put("/{name:str}", status_code=200, summary="Make a project, or describe it", responses=_CHANGES, opt=_CHANGE)
    async def put_project(self, name: str, data: Described, client: Client, caller: Caller) -> Project:
        """Only those with a role for everything may do something there yet."""
        what = f"put project {name}"
        await change(client, caller.name, what, lambda now: plans.put_project(now, name, data.description))
        return Project(name=name, description=data.description)

    @delete("/{name:str}", summary="Delete a project", responses=_CHANGES, opt=_CHANGE)
    async def delete_project(self, name: str, client: Client, caller: Caller) -> None:
        """With all roles in it."""
        await change(client, caller.name, f"delete project {name}", lambda now: plans.delete_project(now, name))


class BindingRoutes(Controller):
    """Roles. A project's administrators give and take those in it."""

    path = "/v1/bindings"
    tags = ["roles"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All roles that are given", responses=_READS, opt=_READ)
    async def list_bindings(self, client: Client) -> list[Binding]:
        """By project and subject."""
        return [*(await read_now(client)).bindings.values()]

    @put("/{project:str}/{subject:str}", status_code=200, summary="Give a role", responses=_CHANGES, opt=_BIND)
    async def bind(self, project: str, subject: str, data: RoleGiven, client: Client, caller: Caller) -> Binding:
        """To a user, or to `group:NAME`, in place of the one that he has in this project."""
        what = f"make {subject} {data.role} of {project}"
        await change(client, caller.name, what, lambda now: plans.bind(now, project, subject, data.role))
        return Binding(project=project, subject=subject, role=data.role)

    @delete("/{project:str}/{subject:str}", summary="Take a role", responses=_CHANGES, opt=_BIND)
    async def unbind(self, project: str, subject: str, client: Client, caller: Caller) -> None:
        """Services know within a second."""
        what = f"take the role of {subject} in {project}"
        await change(client, caller.name, what, lambda now: plans.unbind(now, project, subject))


class PolicyRoutes(Controller):
    """What roles are too coarse for."""

    path = "/v1/policies"
    tags = ["roles"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All policies", responses=_READS, opt=_READ)
    async def list_policies(self, client: Client) -> list[Policy]:
        """By name."""
        return [*(await read_now(client)).policies.values()]

    @put("/{name:str}", status_code=200, summary="Make a policy, or change it", responses=_CHANGES, opt=_CHANGE)
    async def put_policy(self, name: str, data: PolicyText, client: Client, caller: Caller) -> Policy:
        """It counts for all services within a second."""
        await change(client, caller.name, f"put policy {name}", lambda now: plans.put_policy(now, name, data.text))
        return Policy(name=name, text=data.text)

    @delete("/{name:str}", summary="Delete a policy", responses=_CHANGES, opt=_CHANGE)
    async def delete_policy(self, name: str, client: Client, caller: Caller) -> None:
        """It counts no more."""
        await change(client, caller.name, f"delete policy {name}", lambda now: plans.delete_policy(now, name))


@get("/v1/decision", summary="Whether somebody may, and why", responses=_READS, opt=IDENTIFIED, tags=["roles"])
async def explain_decision(
    user: str, action: str, project: str, caller: Caller, client: Client, name: str = ""
) -> Decision:
    """About oneself, or, for those who may read everything, about anybody.

    Without ``name``, a ``project`` that is none is the name of something in the default project.
    """
    directory = await read_now(client)
    if user != caller.name:
        may_ask = decide(directory, caller.name, "iam.read", EVERYWHERE)
        if not may_ask.allowed:
            raise Problem(FORBIDDEN, may_ask.why)
    if not name and project != EVERYWHERE and project not in directory.projects:
        project, name = DEFAULT_PROJECT, project
    return decide(directory, user, action, project, name)


@get("/v1/log", summary="What was changed, and by whom", responses=_READS, opt=_READ, tags=["roles"])
async def list_changes(client: Client, limit: _Limit = 100) -> list[Change]:
    """The newest first."""
    return await read_log(client, limit)
