"""Routes for projects, role bindings, policies, authorisation checks and the IAM change log."""

import time
from collections.abc import Callable
from typing import Annotated

from litestar import Controller, delete, get, patch, post, put
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, UNAUTHENTICATED, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import (
    GRANTS_ACCESS,
    IDENTIFIED,
    PROVISIONS,
    actor_of,
    lists,
    needs,
    require_lasting,
)
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.iam import plans
from plasmacloud.iam.api.bodies import Described, PolicyText, ProjectPatch, RoleGiven
from plasmacloud.iam.changes import change, read_log, read_now
from plasmacloud.iam.project_contents import release_project
from plasmacloud.identity.decisions import Decision, decide
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import (
    DEFAULT_PROJECT,
    EVERYWHERE,
    PROJECTS,
    Binding,
    Change,
    Policy,
    Project,
    Role,
    user_name,
)
from plasmacloud.identity.verifier import Caller, decide_for

_READS = refusals(UNAUTHENTICATED, FORBIDDEN, STORE)
_CHANGES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, STORE)
_Limit = Annotated[int, QueryParameter(name="limit", ge=1, le=1000, description="Maximum number of entries.")]
_READ, _CHANGE, _BIND = needs("iam.read"), needs("iam.change"), needs("iam.bind")
_GRANT = _CHANGE | GRANTS_ACCESS


class ProjectRoutes(Controller):
    """Routes for projects, the scopes of role bindings."""

    path = "/v1/projects"
    tags = ["roles"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List projects", responses=_READS, opt=lists("iam.read"))
    async def list_projects(self, client: Client, scope: Scope) -> list[Project]:
        """Return the projects in which the caller has a role, sorted by name."""
        actor = actor_of(scope)
        return [each for each in (await read_now(client)).projects.values() if actor.may_in("iam.read", each.name)]

    @post("/{name:str}", summary="Create a project", responses=_CHANGES, opt=_CHANGE)
    async def create_project(self, name: str, data: Described, client: Client, caller: Caller) -> Project:
        """Create a project, unless one of that name exists. Initially only global roles apply to it."""

        def description(directory: Directory) -> str:
            plans.require_new(directory.projects, "project", name)
            return data.description

        return await _save_project(client, caller, name, description)

    @patch("/{name:str}", summary="Change a project", responses=_CHANGES, opt=_CHANGE)
    async def patch_project(self, name: str, data: ProjectPatch, client: Client, caller: Caller) -> Project:
        """Change the given settings, and keep all others."""
        return await _save_project(
            client, caller, name, lambda now: plans.patch_record(now.projects, "project", name, data).description
        )

    @put("/{name:str}", status_code=200, summary="Create or replace a project", responses=_CHANGES, opt=_CHANGE)
    async def put_project(self, name: str, data: Described, client: Client, caller: Caller) -> Project:
        """Create a project, or replace its description."""
        return await _save_project(client, caller, name, lambda _: data.description)

    @delete("/{name:str}", summary="Delete a project", responses=_CHANGES, opt=_CHANGE)
    async def delete_project(self, name: str, client: Client, caller: Caller) -> None:
        """Delete a project and its role bindings and limits, unless it still owns objects."""
        what, release = f"delete project {name}", lambda: release_project(client, name)
        await change(client, caller.name, what, lambda now: plans.delete_project(now, name), release)


async def _save_project(client: Client, caller: Caller, name: str, description: Callable[[Directory], str]) -> Project:
    what, now_s = f"put project {name}", time.time()
    written = await change(client, caller.name, what, lambda now: plans.put_project(now, name, description(now), now_s))
    project = written[PROJECTS + name]
    assert isinstance(project, Project)
    return project


class BindingRoutes(Controller):
    """Routes for role bindings. A project's administrators may grant and revoke roles in it."""

    path = "/v1/bindings"
    tags = ["roles"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List role bindings", responses=_READS, opt=lists("iam.read"))
    async def list_bindings(self, client: Client, scope: Scope) -> list[Binding]:
        """Return the role bindings of the projects in which the caller has a role, sorted by project and subject."""
        actor = actor_of(scope)
        return [each for each in (await read_now(client)).bindings.values() if actor.may_in("iam.read", each.project)]

    @put(
        "/{project:str}/{subject:str}",
        status_code=200,
        summary="Grant a role",
        responses=_CHANGES,
        opt=_BIND | PROVISIONS,
    )
    async def bind(
        self, project: str, subject: str, data: RoleGiven, client: Client, caller: Caller, scope: Scope
    ) -> Binding:
        """Grant a role to a user or `group:NAME`, replacing the subject's current role in the project."""
        if data.role is Role.ADMIN:
            require_lasting(scope)
        what = f"make {subject} {data.role} of {project}"
        delegated_s = 0.0 if actor_of(scope).may_in("iam.change", EVERYWHERE) else time.time()
        await change(client, caller.name, what, lambda now: plans.bind(now, project, subject, data.role, delegated_s))
        return Binding(project=project, subject=subject, role=data.role)

    @delete("/{project:str}/{subject:str}", summary="Revoke a role", responses=_CHANGES, opt=_BIND)
    async def unbind(self, project: str, subject: str, client: Client, caller: Caller) -> None:
        """Revoke a subject's role in a project. Services apply the change within a second."""
        what = f"take the role of {subject} in {project}"
        await change(client, caller.name, what, lambda now: plans.unbind(now, project, subject))


class PolicyRoutes(Controller):
    """Routes for Cedar policies, which are finer-grained than roles."""

    path = "/v1/policies"
    tags = ["roles"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List policies", responses=_READS, opt=_READ)
    async def list_policies(self, client: Client) -> list[Policy]:
        """Return all policies, sorted by name."""
        return [*(await read_now(client)).policies.values()]

    @put("/{name:str}", status_code=200, summary="Create or update a policy", responses=_CHANGES, opt=_GRANT)
    async def put_policy(self, name: str, data: PolicyText, client: Client, caller: Caller) -> Policy:
        """Create or update a policy. Services apply it within a second."""
        await change(client, caller.name, f"put policy {name}", lambda now: plans.put_policy(now, name, data.text))
        return Policy(name=name, text=data.text)

    @delete("/{name:str}", summary="Delete a policy", responses=_CHANGES, opt=_GRANT)
    async def delete_policy(self, name: str, client: Client, caller: Caller) -> None:
        """Delete a policy, so that it no longer affects decisions."""
        await change(client, caller.name, f"delete policy {name}", lambda now: plans.delete_policy(now, name))


@get("/v1/decision", summary="Check a permission", responses=_READS, opt=IDENTIFIED, tags=["roles"])
async def explain_decision(
    user: str, action: str, project: str, caller: Caller, client: Client, name: str = ""
) -> Decision:
    """Explain whether a user may perform an action. Asking about another user requires global read access.

    If ``name`` is omitted and ``project`` is not an existing project, it is read as a resource name in the default
    project.
    """
    directory, user = await read_now(client), user_name(user)
    if user != caller.name:
        may_ask = decide_for(directory, caller, "iam.read", EVERYWHERE)
        if not may_ask.allowed:
            raise Problem(FORBIDDEN, may_ask.why)
    if not name and project != EVERYWHERE and project not in directory.projects:
        project, name = DEFAULT_PROJECT, project
    return decide(directory, user, action, project, name)


@get("/v1/log", summary="List IAM changes", responses=_READS, opt=_READ, tags=["roles"])
async def list_changes(client: Client, limit: _Limit = 100) -> list[Change]:
    """Return the IAM change log, newest first."""
    return await read_log(client, limit)
