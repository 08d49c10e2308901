"""The routes under ``/v1/s3``: the disks, buckets and access keys of the object store."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Annotated, Any

import msgspec
from litestar import Controller, delete, get, patch, post
from litestar.types import Scope
from msgspec import Meta
from msgspec.structs import asdict, replace

from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of
from plasmacloud.common.http_api.service_reports import AccessKeyRow, BucketRow
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.common.tasks.recorder import TaskRecorder
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE, check_name
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.lightningstor import operations
from plasmacloud.lightningstor.health import object_health
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Bucket, now_ms, outbox_key
from plasmacloud.lightningstor.recovery.store_link import metadata_store
from plasmacloud.lightningstor.rules import notifications
from plasmacloud.lightningstor.rules.acl import settings_of_new_bucket
from plasmacloud.lightningstor.webhooks import check_webhooks
from plasmacloud.operations.api.administration.access import CHANGE, READ, Seconds
from plasmacloud.operations.api.long_requests import LongRequest, following
from plasmacloud.operations.task_recording import recording_in_cloud
from plasmacloud.vmc.api.pool_access import PoolAccess

_Quota = Annotated[int, Meta(ge=0, le=2**62)]


class BucketSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Null keeps a setting or its default. A quota of 0 means no limit."""

    owner: str | None = None
    project: str | None = None
    quota_bytes: _Quota | None = None
    quota_objects: _Quota | None = None


class NewBucket(BucketSettings, frozen=True, kw_only=True):
    """A bucket to create. Its default owner is root."""

    name: str
    versioning: bool = False


class ObjectDiskDrain(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ID of a disk or the name of a machine. ``undo`` cancels the drain."""

    name: str
    undo: bool = False


class ObjectHealing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``scrub`` first verifies all data. ``accept_orphans`` gives up the data that belongs to no object."""

    scrub: bool = False
    accept_orphans: bool = False
    within_s: Seconds = 86400.0


class MetadataRebuild(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``force`` proceeds although offline disks may hold newer changes."""

    force: bool = False
    within_s: Seconds = 86400.0


class S3Routes(Controller):
    """Routes for what the S3 protocol does not cover."""

    path = "/v1/s3"
    tags = ["s3"]  # noqa: RUF012 - Litestar's convention

    @get("/status", summary="Get the object store's health", **READ)
    async def get_s3_status(self, client: Client) -> Mapping[str, Any]:
        """Return the disks and the progress of healing."""
        return operations.status_report(await operations.read_layout(client))

    @get("/lost-objects", summary="List unreadable objects", **READ)
    async def list_lost_objects(self, client: Client, pools: PoolAccess, scope: Scope) -> list[list[str]]:
        """Return the bucket, key and version of each object that the last healing pass could not read."""
        actor_of(scope).require_in("s3.read", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            return [list(row) for row in await operations.list_lost_objects(store)]

    @post("/drain", summary="Drain object disks", **CHANGE)
    async def drain_object_disks(
        self, data: ObjectDiskDrain, client: Client, pools: PoolAccess, scope: Scope
    ) -> list[dict[str, str]]:
        """Start or cancel moving all objects off a disk or machine, and return the disks."""
        actor_of(scope).require_in("s3.admin", EVERYWHERE)
        kind = "cancel-drain" if data.undo else "start-drain"
        current_notes().details = f"{kind} {data.name}"
        async with recording_in_cloud(client, kind, data.name, "bucket") as task, open_metadata(client, pools) as store:
            disks = await operations.set_leaving(store, data.name, leaving=not data.undo)
            task.result = (
                "it stays in service" if data.undo else "the drain has begun; follow it with `plasma s3 status`"
            )
        return [{"server": disk.server, "path": disk.path} for disk in disks]

    @post("/heal", summary="Heal all objects", **CHANGE)
    async def heal_objects(
        self, data: ObjectHealing, client: Client, pools: PoolAccess, request: LongRequest
    ) -> Mapping[str, Any]:
        """Wait for a complete healing pass, and return the status."""
        async with _following_servers("heal", data, client, pools, request) as (store, task, say):
            if data.accept_orphans:
                say(f"{await operations.accept_orphans(store)} orphaned stripes are deleted after their quarantine")
            layout = await operations.heal_now(store, say, scrub=data.scrub, within_s=data.within_s)
            health = object_health(layout)
            task.result = health.sentence
            if not health.safe:
                task.warn(health.sentence)
        return operations.status_report(layout)

    @post("/rebuild", summary="Rebuild the object metadata", **CHANGE)
    async def rebuild_metadata(
        self, data: MetadataRebuild, client: Client, pools: PoolAccess, request: LongRequest
    ) -> dict[str, Any]:
        """Rebuild the metadata from the disks, and return what has changed. Writes are refused meanwhile."""
        async with _following_servers("rebuild", data, client, pools, request) as (store, task, say):
            report = await operations.rebuild(store, say, force=data.force, within_s=data.within_s)
            task.result = f"{report.changed} records corrected"
            if report.skipped:
                task.fail(f"{report.skipped} versions could not be restored")
        return dict(msgspec.to_builtins(report))

    @get("/buckets", summary="List buckets", **READ)
    async def list_buckets(self, client: Client, pools: PoolAccess, scope: Scope) -> Sequence[Mapping[str, Any]]:
        """Return all buckets with their usage and replication backlog."""
        actor_of(scope).require_in("s3.read", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            return await _bucket_rows(store)

    @post("/buckets", summary="Create a bucket", **CHANGE)
    async def create_bucket(self, data: NewBucket, client: Client, pools: PoolAccess, scope: Scope) -> dict[str, str]:
        """Create a bucket for any owner."""
        require_bucket_admin(scope, data.name, data.project)
        fields: dict[str, Any] = {"owner": "root", **_checked(data), "versioning": "Enabled" if data.versioning else ""}
        async with open_metadata(client, pools) as store:
            await _catalog(store).create_bucket(
                Bucket(created_ms=now_ms(), settings=settings_of_new_bucket(), **fields)
            )
        note_change("create-bucket", data.name, "bucket", "created")
        return {"name": data.name}

    @patch("/buckets/{name:str}", summary="Change a bucket", **CHANGE)
    async def change_bucket(
        self, name: str, data: BucketSettings, client: Client, pools: PoolAccess, scope: Scope
    ) -> dict[str, str]:
        """Change a bucket's owner, project or quotas."""
        changes = _checked(data)

        def change(old: Bucket) -> Bucket:
            require_bucket_admin(scope, name, old.project)
            require_bucket_admin(scope, name, data.project or old.project)
            return replace(old, **changes)

        async with open_metadata(client, pools) as store:
            moved = change(await _catalog(store).bucket(name))
            if data.project and notifications.SETTING in moved.settings:
                await check_webhooks(store, moved.settings[notifications.SETTING], data.project)
            await _catalog(store).update_bucket(name, change)
        return {"name": name}

    @delete("/buckets/{name:str}", summary="Delete a bucket", **CHANGE)
    async def delete_bucket(self, name: str, client: Client, pools: PoolAccess, scope: Scope) -> dict[str, str]:
        """Delete a bucket that is empty."""
        async with open_metadata(client, pools) as store:
            require_bucket_admin(scope, name, (await _catalog(store).bucket(name)).project)
            await _catalog(store).delete_bucket(name)
        return {"name": name}

    @get("/keys", summary="List access keys", **READ)
    async def list_access_keys(self, client: Client, pools: PoolAccess, scope: Scope) -> Sequence[Mapping[str, Any]]:
        """Return all access keys, without their secrets."""
        actor_of(scope).require_in("s3.admin", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            return [
                AccessKeyRow(
                    user=key.user, access_key=key.id, policies=[*key.policies], iam=key.iam_since_s is not None
                )
                | (AccessKeyRow(services=list(key.services)) if key.services else AccessKeyRow())
                for key in await operations.list_keys(store)
            ]

    @delete("/keys/{name:str}", summary="Revoke access keys", **CHANGE)
    async def revoke_access_keys(self, name: str, client: Client, pools: PoolAccess, scope: Scope) -> dict[str, str]:
        """Revoke one key, or all keys of a user. Return the user of each revoked key."""
        actor_of(scope).require_in("s3.admin", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            return {key.id: key.user for key in await operations.set_policies(store, name, None)}


@asynccontextmanager
async def _following_servers(
    kind: str, data: object, client: Client, pools: PoolAccess, request: LongRequest
) -> AsyncIterator[tuple[Client, TaskRecorder, Callable[[str], None]]]:
    """Yield the metadata store, the task and the progress function of work that the S3 servers carry out."""
    actor_of(request.scope).require_in("s3.admin", EVERYWHERE)
    current_notes().details = msgspec.json.encode(data).decode()
    async with (
        following(request) as follower,
        recording_in_cloud(client, kind, "objects", "bucket") as task,
        open_metadata(client, pools) as store,
    ):
        task.log("the servers continue even if this command stops")
        yield store, task, task.tee(follower.say)


def require_bucket_admin(scope: Scope, bucket: str, project: str | None) -> None:
    actor_of(scope).require("s3.admin", f"{bucket}@{project or DEFAULT_PROJECT}")


def open_metadata(client: Client, pools: PoolAccess) -> AbstractAsyncContextManager[Client]:
    tls = pools.tls
    return metadata_store(
        client, pools.connect or (lambda members: Client(members, tls=ClientTls(tls) if tls else None))
    )


def _catalog(client: Client) -> Catalog:
    return Catalog(client, "(operator)")


def _checked(settings: BucketSettings) -> dict[str, Any]:
    """Return the settings that are given, and note them for the audit log."""
    given = {field: value for field, value in asdict(settings).items() if value is not None}
    current_notes().details = msgspec.json.encode(given).decode()
    for field in given.keys() & {"owner", "project"}:
        check_name(given[field], "user" if field == "owner" else field)
    return given


async def _bucket_rows(client: Client) -> list[BucketRow]:
    rows = []
    for each in await _catalog(client).buckets():
        usage, remote = await _catalog(client).usage(each.name), each.remote
        waiting = (await client.get(outbox_key(each.name), prefix=True, count_only=True)).count
        rows.append(
            BucketRow(
                name=each.name,
                owner=each.owner,
                project=each.project,
                quota_bytes=each.quota_bytes,
                quota_objects=each.quota_objects,
                versions=usage.versions,
                size_bytes=usage.size,
                metadata_bytes=max(0, usage.metadata),
                second_site=f"{remote.account.endpoint}/{remote.bucket}/{remote.prefix}" if remote else None,
                behind=(waiting if remote.seeded else usage.versions) if remote else None,
            )
        )
    return rows
