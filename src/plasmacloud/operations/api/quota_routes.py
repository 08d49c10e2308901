"""The ``/v1/quotas`` routes: the limits of projects, and what they use."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator

import msgspec
from litestar import Controller, get, patch
from litestar.types import Scope
from msgspec.structs import replace

from plasmacloud.backup.quota import requested_bytes
from plasmacloud.base.problems import CONFLICT, INVALID, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.project_limits import ProjectError
from plasmacloud.identity.records import EVERYWHERE, BadName
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.quotas import usage_by_project
from plasmacloud.lightningstor.records import OPERATOR
from plasmacloud.operations.api.administration.s3_routes import open_metadata
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.projects import limits
from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota

_METADATA_WAIT_S = 5.0
_READ = refusals(NOT_FOUND, STORE)
_CHANGE = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class QuotaRoutes(Controller):
    """Routes for the quotas and allowances of projects."""

    path = "/v1/quotas"
    tags = ["quotas"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List the quotas of projects", responses=_READ, opt=lists("quota.read"))
    async def list_quotas(self, client: Client, pools: PoolAccess, scope: Scope) -> list[ProjectQuota]:
        """Return the limits and the usage of each project that the caller may read, sorted by name."""
        with _as_problems():
            return await _completed(client, pools, await limits.list_quotas(client, actor_of(scope)))

    @get("/{project:str}", summary="Get a project's quota", responses=_READ, opt=needs("quota.read"))
    async def get_quota(self, project: str, client: Client, pools: PoolAccess) -> ProjectQuota:
        """Return the limits and the usage of one project."""
        with _as_problems():
            return (await _completed(client, pools, [await limits.read_quota(client, project)]))[0]

    @patch(
        "/{project:str}",
        summary="Change a project's limits",
        responses=_CHANGE,
        opt=needs("quota.change", project=EVERYWHERE),
    )
    async def change_quota(self, project: str, data: LimitsChange, client: Client, pools: PoolAccess) -> ProjectQuota:
        """Change the limits that the request names. Lower limits take nothing away: they refuse only further growth."""
        given = {
            field: value
            for field, value in msgspec.to_builtins(data).items()
            if value or not field.startswith(("allow_", "deny_"))
        }
        current_notes().details = f"{project}: {msgspec.json.encode(given).decode()}"
        with _as_problems():
            changed = await limits.change_limits(client, project, data.applied_to)
        try:
            return (await _completed(client, pools, [changed]))[0]
        except ClientError:  # The change has been made, so the answer must not say otherwise.
            return changed


async def _completed(client: Client, pools: PoolAccess, quotas: list[ProjectQuota]) -> list[ProjectQuota]:
    """Add the usage of buckets and backups, which the VM service does not know."""
    buckets = await _bucket_bytes(client, pools)
    completed = []
    for quota in quotas:
        usage = replace(
            quota.usage,
            bucket_bytes=None if buckets is None else buckets[quota.project],
            backup_bytes=await requested_bytes(client, quota.project),
        )
        completed.append(replace(quota, usage=usage))
    return completed


async def _bucket_bytes(client: Client, pools: PoolAccess) -> Counter[str] | None:
    """Return the usage by project, or None if the object metadata, which may have its own store, is offline."""
    with contextlib.suppress(ClientError, TimeoutError):
        async with asyncio.timeout(_METADATA_WAIT_S), open_metadata(client, pools) as store:
            return await usage_by_project(Catalog(store, OPERATOR))
    return None


@contextlib.contextmanager
def _as_problems() -> Iterator[None]:
    try:
        yield
    except ProjectError as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from error
    except BadName as error:
        raise Problem(INVALID, str(error), hint=error.hint) from error
