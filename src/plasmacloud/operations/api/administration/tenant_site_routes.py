"""The routes that operate the second site of FlareDB's tenants."""

import asyncio
import time
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from litestar import Controller, delete, get, post
from litestar.types import Scope

from plasmacloud.base.extras import need_flaredb
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of
from plasmacloud.flaredb.sites import promotion
from plasmacloud.flaredb.sites.state import read_link
from plasmacloud.flaredb.sites.status import replication_status
from plasmacloud.operations.api.administration.access import CHANGE, READ, Seconds
from plasmacloud.operations.api.long_requests import LongRequest, following
from plasmacloud.operations.task_recording import recording_in_cloud
from plasmacloud.vmc.api.pool_access import PoolAccess

if TYPE_CHECKING:
    from plasmacloud.flaredb.sites.administration import BothSites

_Time = Annotated[int, msgspec.Meta(ge=0, lt=253_402_300_800_000)]  # before the year 10000


class TenantComparison(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Series selectors and a range in Unix milliseconds. The default is everything that both sites should have."""

    match: tuple[str, ...] = ()
    start: _Time | None = None
    end: _Time | None = None


class TenantFailback(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``match`` limits the comparison. ``keep_extra`` copies the samples that only the other site has.

    ``stopped`` names the offline metrics servers that are known not to run.
    """

    match: tuple[str, ...] = ()
    keep_extra: bool = False
    stopped: tuple[str, ...] = ()
    wait_s: Seconds = 600.0


class TenantSiteRoutes(Controller):
    """Routes for tenants whose destination root has set."""

    path = "/v1/flaredb/tenants/{name:str}"
    tags = ["flaredb"]  # noqa: RUF012 - Litestar's convention

    @get("/replication", summary="Get the replication of a tenant", **READ)
    async def get_tenant_replication(self, name: str, client: Client, scope: Scope) -> dict[str, Any]:
        """Return the role, the lag and the refused samples."""
        actor_of(scope).require_in("metrics.read", name)
        return dict(msgspec.to_builtins(replication_status(await read_link(client, name), time.time())))

    @delete("/refusals", summary="Forget refused samples", **CHANGE)
    async def clear_tenant_refusals(self, name: str, client: Client, scope: Scope) -> dict[str, str]:
        """Stop reporting the samples that the destination has refused."""
        actor_of(scope).require_in("metrics.write", name)
        await promotion.clear_refusals(client, name)
        return {"name": name}

    @post("/promote", summary="Take a tenant over", **CHANGE)
    async def promote_tenant(self, name: str, client: Client, request: LongRequest) -> dict[str, str]:
        """Make this site the primary, and fence the other site."""
        actor_of(request.scope).require_in("metrics.write", name)
        await read_link(client, name)  # An unknown tenant is a refusal.
        async with following(request):
            await promotion.promote(client, name)
        return {"name": name}

    @post("/compare", summary="Compare a tenant with its destination", **CHANGE)
    async def compare_tenant(
        self, name: str, data: TenantComparison, client: Client, pools: PoolAccess, request: LongRequest
    ) -> dict[str, Any]:
        """Return the numbers of samples that are missing, different and extra."""
        both_sites = await _prepare(name, client, request.scope)
        async with following(request) as follower:
            sites = both_sites(client, name, data.match, pools.tls, follower.token_file)
            result = await sites.compare(data.start, data.end, follower.say)
        return {"equal": result.equal, **msgspec.to_builtins(result)}

    @post("/failback", summary="Hand a tenant back", **CHANGE)
    async def fail_back_tenant(
        self, name: str, data: TenantFailback, client: Client, pools: PoolAccess, request: LongRequest
    ) -> dict[str, str]:
        """Compare the sites, pause writes, send the last samples, and return the URL of the new primary."""
        actor_of(request.scope).require_in("metrics.write", name)
        both_sites = await _prepare(name, client, request.scope)
        async with following(request) as follower, recording_in_cloud(client, "failback", name, "tenant") as task:
            sites = both_sites(client, name, data.match, pools.tls, follower.token_file)
            url = await sites.fail_back(
                data.wait_s, task.tee(follower.say), keep_extra=data.keep_extra, stopped=data.stopped
            )
            task.result = "this site is the standby"
        return {"url": url}


async def _prepare(name: str, client: Client, scope: Scope) -> "type[BothSites]":
    """Check a request that reads samples. Only then load FlareDB's libraries, which takes seconds."""
    actor_of(scope).require_in("metrics.read", name)
    promotion.account_of(await read_link(client, name))
    return await asyncio.to_thread(_load)


def _load() -> "type[BothSites]":
    need_flaredb()
    from plasmacloud.flaredb.sites.administration import BothSites

    return BothSites
