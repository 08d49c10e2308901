"""The ``/v1/quotas`` routes: the limits of projects, and what they use."""

import contextlib
from collections.abc import Iterator

import msgspec
from litestar import Controller, get, patch
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, INVALID, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.project_limits import ProjectError
from plasmacloud.identity.records import EVERYWHERE, BadName
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.vmc.service.projects import limits
from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota

_READ = refusals(NOT_FOUND, STORE)
_CHANGE = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class QuotaRoutes(Controller):
    """Routes for the quotas and allowances of projects."""

    path = "/v1/quotas"
    tags = ["quotas"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List the quotas of projects", responses=_READ, opt=lists("quota.read"))
    async def list_quotas(self, client: Client, scope: Scope) -> list[ProjectQuota]:
        """Return the limits and the usage of each project that the caller may read, sorted by name."""
        with _as_problems():
            return await limits.list_quotas(client, actor_of(scope))

    @get("/{project:str}", summary="Get a project's quota", responses=_READ, opt=needs("quota.read"))
    async def get_quota(self, project: str, client: Client) -> ProjectQuota:
        """Return the limits and the usage of one project."""
        with _as_problems():
            return await limits.read_quota(client, project)

    @patch(
        "/{project:str}",
        summary="Change a project's limits",
        responses=_CHANGE,
        opt=needs("quota.change", project=EVERYWHERE),
    )
    async def change_quota(self, project: str, data: LimitsChange, client: Client) -> ProjectQuota:
        """Change the limits that the request names. Lower limits take nothing away: they refuse only further growth."""
        given = {
            field: value
            for field, value in msgspec.to_builtins(data).items()
            if value or not field.startswith(("allow_", "deny_"))
        }
        current_notes().details = f"{project}: {msgspec.json.encode(given).decode()}"
        with _as_problems():
            return await limits.change_limits(client, project, data.applied_to)


@contextlib.contextmanager
def _as_problems() -> Iterator[None]:
    try:
        yield
    except ProjectError as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from error
    except BadName as error:
        raise Problem(INVALID, str(error), hint=error.hint) from error
