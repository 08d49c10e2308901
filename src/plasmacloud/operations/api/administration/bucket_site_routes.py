"""The routes that operate the second site of buckets."""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec
from litestar import Controller, get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.throttling import throttled
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of
from plasmacloud.common.http_api.service_reports import ReplicationRow
from plasmacloud.control.silence import RESUME_COMMAND, is_silent
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.lightningstor.records import HOLDS, OPERATOR, refusal_key
from plasmacloud.lightningstor.sites import administration, comparison
from plasmacloud.lightningstor.sites.outbox import Cause, decode_refusal
from plasmacloud.lightningstor.sites.status import is_replicated, read_receipt, read_status
from plasmacloud.lightningstor.sites.switchover import Switchover
from plasmacloud.operations.api.administration.access import CHANGE, READ, Seconds
from plasmacloud.operations.api.administration.s3_routes import open_metadata, require_bucket_admin
from plasmacloud.operations.api.follower import Follower
from plasmacloud.operations.api.long_requests import LongRequest, following
from plasmacloud.operations.task_recording import recording_in_cloud
from plasmacloud.vmc.api.pool_access import PoolAccess

_PROGRESS_INTERVAL_S: Final = 3.0


class BucketComparison(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``repair`` sends the objects that differ, and with ``overwrite`` also replaces newer ones at the other site."""

    metadata: bool = False
    repair: bool = False
    overwrite: bool = False
    limit: Annotated[int, msgspec.Meta(ge=1)] = 100


class BucketPromotion(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``keep_deleted`` promotes a backup, although the objects that its source has deleted return."""

    keep_deleted: bool = False


class BucketFailback(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``force`` proceeds although SSE-C objects cannot be replicated."""

    force: bool = False
    within_s: Seconds = 86400.0


class BucketSiteRoutes(Controller):
    """Routes for buckets whose destination root has set. A change of role returns the bucket's new role."""

    path = "/v1/s3"
    tags = ["s3"]  # noqa: RUF012 - Litestar's convention

    @get("/replication", summary="Get the replication of buckets", **READ)
    async def get_bucket_replication(
        self,
        client: Client,
        pools: PoolAccess,
        scope: Scope,
        bucket: Annotated[str | None, QueryParameter(description="Default: all replicated buckets.")] = None,
        limit: Annotated[int, QueryParameter(ge=1, description="The most refused keys of each bucket.")] = 100,
    ) -> Sequence[Mapping[str, Any]]:
        """Return the role, the lag and the refused objects of each bucket."""
        actor_of(scope).require_in("s3.read", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            rows = await _read_statuses(Catalog(store, OPERATOR), bucket, limit)
        if await is_silent(client):
            return [row | {"problem": f"replication is paused after a restore; see `{RESUME_COMMAND}`"} for row in rows]
        return rows

    @post("/buckets/{name:str}/compare", summary="Compare a bucket with its destination", **CHANGE)
    async def compare_bucket(
        self, name: str, data: BucketComparison, client: Client, pools: PoolAccess, request: LongRequest
    ) -> dict[str, Any]:
        """Return the number of keys with each outcome, and the first keys that differ."""
        current_notes().details = msgspec.json.encode(data).decode()
        cause = (Cause.OVERWRITE if data.overwrite else Cause.BACKFILL) if data.repair else None
        async with _administering(name, client, pools, request) as (catalog, follower):
            remote = administration.destination_of(bucket := await catalog.bucket(name))
            if data.repair and not bucket.site.is_writable:
                raise ConfigError(f"s3://{name} is read-only at this site", hint="run --repair at the other site")
            progress = _progress_of(name, follower)
            result = await comparison.compare(
                catalog, name, remote, progress, metadata=data.metadata, repair=cause, limit=data.limit
            )
        return {"bucket": name, "equal": result.equal, **msgspec.to_builtins(result)}

    @post("/buckets/{name:str}/promote", summary="Take a bucket over", **CHANGE)
    async def promote_bucket(
        self,
        name: str,
        client: Client,
        pools: PoolAccess,
        request: LongRequest,
        data: BucketPromotion | None = None,
    ) -> dict[str, str]:
        """Make the bucket writable and fence its source, which need not be reachable."""
        async with _administering(name, client, pools, request, task="promote") as (catalog, _):
            await administration.promote(catalog, name, keep_deleted=data is not None and data.keep_deleted)
            return await _read_role(catalog, name)

    @post("/buckets/{name:str}/demote", summary="Make a bucket a standby", **CHANGE)
    async def demote_bucket(self, name: str, client: Client, pools: PoolAccess, request: LongRequest) -> dict[str, str]:
        """Let only replication change the bucket."""
        async with _administering(name, client, pools, request, task="demote") as (catalog, _):
            await administration.demote(catalog, name)
            return await _read_role(catalog, name)

    @post("/buckets/{name:str}/failback", summary="Hand a promoted bucket back", **CHANGE)
    async def fail_back_bucket(
        self, name: str, data: BucketFailback, client: Client, pools: PoolAccess, request: LongRequest
    ) -> dict[str, Any]:
        """Compare the sites, pause writes, send the last changes and hand over."""
        current_notes().details = msgspec.json.encode(data).decode()
        async with _administering(name, client, pools, request, task="failback") as (catalog, follower):
            bucket, progress = await catalog.bucket(name), _progress_of(name, follower)
            attempt = Switchover(catalog, bucket, progress, within_s=data.within_s, force=data.force)
            await attempt.run()
            return {**await _read_role(catalog, name), "warnings": attempt.warnings}


@contextlib.asynccontextmanager
async def _administering(
    name: str, client: Client, pools: PoolAccess, request: LongRequest, *, task: str = ""
) -> AsyncIterator[tuple[Catalog, Follower]]:
    """Authorize a long request for a bucket, and record it if it has a kind of ``task``."""
    async with open_metadata(client, pools) as store:
        catalog = Catalog(store, OPERATOR)
        require_bucket_admin(request.scope, name, (await catalog.bucket(name)).project)
        async with (
            following(request) as follower,
            recording_in_cloud(client, task, name, "bucket") if task else contextlib.nullcontext(),
        ):
            yield catalog, follower


def _progress_of(name: str, follower: Follower) -> Callable[[str], None]:
    return throttled(lambda text: follower.say(f"s3://{name}: {text}"), _PROGRESS_INTERVAL_S)


async def _read_role(catalog: Catalog, name: str) -> dict[str, str]:
    return {"bucket": name, "role": (await catalog.bucket(name)).site.role.value}


async def _read_statuses(catalog: Catalog, name: str | None, limit: int) -> list[ReplicationRow]:
    layout, rows = await read_layout(catalog.client), []
    stopped = HOLDS.get(layout.catalog.hold) if layout.servers else "no S3 server is running"
    for bucket in await catalog.buckets() if name is None else [await catalog.bucket(name)]:
        receipt = await read_receipt(catalog.client, bucket)
        takes_part = is_replicated(bucket) or receipt is not None
        if not takes_part and name is None:
            continue
        row = msgspec.to_builtins(await read_status(catalog.client, bucket)) | {"refusals": [], "received": None}
        row["problem"] = (stopped or row["problem"]) if takes_part else "it is not replicated from this site"
        if receipt is not None:
            row["received"] = {
                "complete_ms": receipt.complete_ms,
                "refused": receipt.refused,
                "summary": receipt.describe(),
            }
        async for record in catalog.client.scan(prefix := refusal_key(bucket.name), prefix=True, page=100):
            refusal = decode_refusal(record.value)
            details = {field: getattr(refusal, field) for field in ("code", "message", "since_ms", "retried")}
            row["refusals"].append({"key": record.key.removeprefix(prefix).decode()} | details)
            if len(row["refusals"]) == limit:
                break
        rows.append(row)
    return rows
