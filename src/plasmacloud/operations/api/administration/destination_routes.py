"""The routes that list, verify, delete and restore the backups at one of the cluster's destinations.

A caller names no path and no key, and reaches only this cluster's part of a declared destination.
"""

import re
from typing import Annotated, Any, Final

import msgspec
from litestar import Controller, delete, get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.backup.catalog.registry import Destination, NoSuchDestination, existing_home
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.management.contents import Contents, read_contents
from plasmacloud.backup.management.deletion import DeletedBackup, delete_backups, select_named
from plasmacloud.backup.pruning import Pruning, prune_destination
from plasmacloud.backup.readback import BackupCheck, Readback
from plasmacloud.backup.services.bucket_restore import BucketRestore
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import FORBIDDEN, NOT_FOUND, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import OPERATOR
from plasmacloud.operations.api.administration.access import CHANGE, READ
from plasmacloud.operations.api.administration.s3_routes import open_metadata
from plasmacloud.operations.api.backup_deletion_routes import DryRun, deletion_refusals
from plasmacloud.operations.api.backup_routes import Backups
from plasmacloud.operations.api.long_requests import LongRequest, following
from plasmacloud.vmc.api.pool_access import PoolAccess

_SOURCE: Final = re.compile(r"(?!clusters)[a-z-]+(/\w[\w.@-]{0,200})?|", re.ASCII)


class DestinationRoutes(Controller):
    """Routes for the backups of all sources at a destination, which is given by its name or ID."""

    path = "/v1/backup-destinations/{destination:str}"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/backups", summary="List the backups of a source", **READ)
    async def list_stored_backups(
        self,
        destination: str,
        client: Client,
        backups: Backups,
        scope: Scope,
        of: Annotated[str, QueryParameter(description="A source such as buckets/NAME. Default: the store.")] = "",
    ) -> list[dict[str, Any]]:
        """Return their metadata, newest first."""
        actor_of(scope).require_in("backup.read", EVERYWHERE)
        source = _checked_source(of)
        _, home = await _open(destination, client, backups)
        return [msgspec.to_builtins(each) for each in await home.below(source).backups()]

    @get("/contents", summary="Show the space and the locks of a destination", **READ)
    async def get_contents(self, destination: str, client: Client, backups: Backups, scope: Scope) -> Contents:
        """Return each source with the size of its files, and the end of its newest backup's object lock."""
        actor_of(scope).require_in("backup.read", EVERYWHERE)
        return await read_contents((await _open(destination, client, backups))[1])

    @delete("/backups", summary="Delete backups of a source", **CHANGE)
    async def delete_stored_backups(
        self,
        destination: str,
        client: Client,
        pools: PoolAccess,
        backups: Backups,
        scope: Scope,
        name: Annotated[str, QueryParameter(name="name", description="A backup, or a deleted source's identity.")],
        of: Annotated[str, QueryParameter(description="A source such as buckets/NAME. Default: the store.")] = "",
        dry_run: DryRun = False,
    ) -> list[DeletedBackup]:
        """Delete them and the chunks that only they use, unless one of them is held or locked."""
        actor_of(scope).require_in("backup.delete", EVERYWHERE)
        source = _checked_source(of)
        current_notes().details = f"{'dry run: ' * dry_run}{name} of {source or 'the store'}"
        declared, home = await _open(destination, client, backups)
        with deletion_refusals():
            selection = await select_named(client, pools.tls, declared.place, home, source, name)
            return await delete_backups(client, selection, dry_run=dry_run)

    @post("/verify", summary="Read back stored backups", **CHANGE)
    async def verify_backups(
        self,
        destination: str,
        data: BackupCheck,
        client: Client,
        pools: PoolAccess,
        backups: Backups,
        request: LongRequest,
    ) -> dict[str, bool]:
        """Record any damage, and fail unless all selected backups can be restored."""
        actor_of(request.scope).require_in("backup.restore" if data.boot else "backup.read", EVERYWHERE)
        _checked_source(data.of)
        declared, home = await _open(destination, client, backups)
        async with following(request) as follower:
            await Readback(client, home, declared.read_key(), pools.tls, follower.say, follower.show).run(data)
        return {"verified": True}

    @post("/prune", summary="Delete expired backups", **CHANGE)
    async def prune_backups(self, destination: str, client: Client, backups: Backups, request: LongRequest) -> Pruning:
        """Apply the retention rules that the destination remembers, and those of the jobs."""
        actor_of(request.scope).require_in("backup.delete", EVERYWHERE)
        declared, _ = await _open(destination, client, backups)
        async with following(request):
            return await prune_destination(client, declared.open())

    @post("/restore-bucket", summary="Restore a bucket", **CHANGE)
    async def restore_bucket(
        self,
        destination: str,
        data: BucketRestore,
        client: Client,
        pools: PoolAccess,
        backups: Backups,
        request: LongRequest,
    ) -> dict[str, Any]:
        """Restore the object versions that the bucket lacks, and create it if it is missing."""
        current_notes().details = msgspec.json.encode(data).decode()
        _checked_source(f"buckets/{data.bucket}")
        actor = actor_of(request.scope)
        actor.require_in("backup.restore", EVERYWHERE)
        async with open_metadata(client, pools) as store:
            projects = {each.name: each.project or DEFAULT_PROJECT for each in await Catalog(store, OPERATOR).buckets()}
        for action, bucket in (("s3.read", data.bucket), ("s3.write", data.target)):
            if bucket not in projects and actor.projects(action) is not None:  # Only the backup knows its project.
                raise Problem(FORBIDDEN, f"{bucket} does not exist, so this request needs {action} in every project")
            actor.require(action, f"{bucket}@{projects.get(bucket, DEFAULT_PROJECT)}")
        declared, home = await _open(destination, client, backups)
        async with following(request) as follower:
            return await data.run(client, home, declared.read_key(), pools.tls, follower.say)


def _checked_source(text: str) -> str:
    """Return the name of a source. It becomes a path, so it must not lead to another folder or cluster."""
    if not _SOURCE.fullmatch(source := text.strip("/")):
        raise ConfigError(f"{text!r} is not a backup source", hint="use a name from `plasma backup catalog`")
    return source


async def _open(name: str, client: Client, backups: Backups) -> tuple[Destination, BackupDestination]:
    """Return a declared destination, and the location of this cluster's backups in it."""
    known = [*(await backups.by_name(client)).values(), *(await backups.by_place(client)).values()]
    if (declared := next((each for each in known if name in (each.label, each.id)), None)) is None:
        missing = NoSuchDestination(name)
        raise Problem(NOT_FOUND, str(missing), hint=missing.hint)
    return declared, await backups.with_deadline(declared, lambda: existing_home(client, declared))
