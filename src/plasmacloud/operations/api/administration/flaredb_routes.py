"""The routes under ``/v1/flaredb``: the stores and tenants of FlareDB."""

import asyncio
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from litestar import Controller, delete, get, patch, post, put
from litestar.types import Scope
from msgspec import UNSET, Meta
from msgspec.structs import asdict, replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.patches import patched
from plasmacloud.client import Client
from plasmacloud.common.http_api.confirmation import Yes, confirmation_required
from plasmacloud.common.http_api.guard import actor_of
from plasmacloud.common.http_api.service_reports import MetricsReport
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.flaredb import operations
from plasmacloud.flaredb.health import judge_metrics, region_rows
from plasmacloud.flaredb.records import DEFAULT_TENANT, DRAINED, Rollup, Tenant
from plasmacloud.flaredb.retention_preview import describe_deletion, shortens_retention
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.api.administration.access import CHANGE, READ
from plasmacloud.operations.api.follower import SCOPE_KEY, Follower
from plasmacloud.operations.task_recording import recording_in_cloud
from plasmacloud.vmc.api.pool_access import PoolAccess

_DAY_MS = 86_400_000


class NewTenant(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Without ``last_wins``, the larger of two samples for one series and timestamp wins."""

    name: str
    last_wins: bool = True


class TenantRollup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An interval, and the tenant that receives its summaries."""

    every_ms: Annotated[int, Meta(ge=60_000, le=_DAY_MS)]
    into: str


class TenantAdditions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rollups and replica labels to add to the existing ones."""

    rollups: tuple[TenantRollup, ...] = ()
    replica_labels: tuple[str, ...] = ()


class TenantRemovals(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The rollups to remove, each named by the tenant that receives it."""

    rollups: tuple[str, ...] = ()


class TenantChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Null keeps a setting. The retention is at least one day, or 0 to keep samples forever."""

    retention_ms: Annotated[int, Meta(ge=0, le=36_500 * _DAY_MS)] | None = None
    max_series: Annotated[int, Meta(ge=1, le=10**9)] | None = None
    region_count: Annotated[int, Meta(ge=1, le=32)] | None = None
    rollups: tuple[TenantRollup, ...] | None = None
    last_wins: bool | None = None
    replica_labels: tuple[str, ...] | None = None
    add: TenantAdditions = TenantAdditions()
    remove: TenantRemovals = TenantRemovals()
    dry_run: bool = False

    def applied_to(self, old: Tenant) -> Tenant:
        given = {field: UNSET for field, value in asdict(self).items() if value is None or field == "dry_run"}
        new = patched(old, replace(self, **given), lambda item: getattr(item, "into", item))
        return replace(new, rollups=tuple(Rollup(each.every_ms, each.into) for each in new.rollups))


class TenantRules(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The text of a Prometheus rule file."""

    text: Annotated[str, Meta(min_length=1)]


class MetricsStoreDrain(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The name of a store. ``undo`` lets it hold regions again."""

    name: str
    undo: bool = False


class FlareDbRoutes(Controller):
    """Routes for what the Prometheus API does not cover."""

    path = "/v1/flaredb"
    tags = ["flaredb"]  # noqa: RUF012 - Litestar's convention

    @get("/status", summary="Get FlareDB's health and tenants", **READ)
    async def get_flaredb_status(self, client: Client) -> Mapping[str, Any]:
        """Return the stores and tenants, a table of the regions, and each tenant's number of active series."""
        now = await operations.read_map(client)
        facts = {"stores": list(now.stores.values()), "tenants": list(now.tenants.values())}
        series = {
            name: sum(one.series - one.ended for one in map(now.leader, each.regions) if one)
            for name, each in now.tenants.items()
        }
        return MetricsReport(status=judge_metrics(now)._asdict() | facts, rows=region_rows(now), active_series=series)

    @post("/drain", summary="Drain a FlareDB store", **CHANGE)
    async def drain_metrics_store(self, data: MetricsStoreDrain, client: Client) -> MetricsStoreDrain:
        """Start or cancel moving all regions off a store."""
        current_notes().details = msgspec.json.encode(data).decode()
        name, undo = data.name, data.undo
        now = await operations.read_map(client)
        names = {store.name for store in now.stores.values()} | now.drained
        if name not in names:
            raise ConfigError(f"store {name} is not registered", hint="a lost store is replaced automatically")
        needed = max((tenant.copies for tenant in now.tenants.values()), default=0)
        if not undo and len(names - now.drained - {name}) < needed:
            raise ConfigError(f"cannot drain {name}: regions need {needed} stores", hint="add a store first")
        async with recording_in_cloud(client, "cancel-drain" if undo else "start-drain", name, "tenant") as task:
            await (client.delete(DRAINED + name) if undo else client.put(DRAINED + name))
            task.result = (
                "it stays in service" if undo else "the drain has begun; follow it with `plasma flaredb status`"
            )
        return data

    @post("/tenants", summary="Create a tenant", **CHANGE)
    async def create_tenant(self, data: NewTenant, client: Client, scope: Scope) -> NewTenant:
        """Create a tenant with the same replica count as the default tenant."""
        actor_of(scope).require_in("metrics.write", data.name)
        current_notes().details = f"tenant {data.name}"
        copies = (await operations.read_map(client)).tenants.get(DEFAULT_TENANT, Tenant(name="")).copies
        if not await operations.create_tenant(client, Tenant(name=data.name, copies=copies, last_wins=data.last_wins)):
            raise ConfigError(f"tenant {data.name} already exists")
        note_change("create-tenant", data.name, "tenant", "created")
        return data

    @patch("/tenants/{name:str}", summary="Change a tenant", **CHANGE)
    async def change_tenant(
        self, name: str, data: TenantChange, client: Client, pools: PoolAccess, scope: Scope, yes: Yes = False
    ) -> dict[str, Any]:
        """Return the tenant before and after the change. A retention that deletes samples needs ``yes``."""
        actor_of(scope).require_in("metrics.delete", name)
        for rollup in (*(data.rollups or ()), *data.add.rollups):
            actor_of(scope).require_in("metrics.read", name)
            actor_of(scope).require_in("metrics.write", rollup.into)
        current_notes().dry_run, omitted = data.dry_run, asdict(TenantChange(dry_run=data.dry_run))
        changes = {field: value for field, value in asdict(data).items() if value != omitted[field]}
        current_notes().details = msgspec.json.encode(changes).decode()
        if data.retention_ms and data.retention_ms < _DAY_MS:
            raise ConfigError("the retention must be at least one day")
        if {"", "__name__", "le", "rollup"}.intersection((*(data.replica_labels or ()), *data.add.replica_labels)):
            raise ConfigError("a replica label must not be empty, __name__, le or rollup")

        now, after = await operations.plan_update(client, name, data.applied_to)
        before, token_file = now.tenants[name], (scope["state"].get(SCOPE_KEY) or Follower()).token_file
        deleted = (
            "" if yes and not data.dry_run else await describe_deletion(client, before, after, pools.tls, token_file)
        )

        def confirmed(old: Tenant) -> Tenant:
            new = data.applied_to(old)
            is_uncounted = shortens_retention(old, new) and old.retention_ms != before.retention_ms
            if not yes and (deleted or is_uncounted):
                raise confirmation_required(deleted or "the samples that are older than the new retention")
            return new

        if not data.dry_run:
            await operations.update_tenant(client, name, confirmed)
        return {"before": before, "after": after, "deleted": deleted}

    @put("/tenants/{name:str}/rules", summary="Replace a tenant's rules", **CHANGE)
    async def put_tenant_rules(self, name: str, data: TenantRules, client: Client, scope: Scope) -> dict[str, int]:
        """Check and store the recording and alerting rules, and return their number."""
        actor_of(scope).require_in("metrics.read", name)
        actor_of(scope).require_in("metrics.write", name)
        count = await asyncio.to_thread(_count_rules, data.text)
        await operations.set_rules(client, name, data.text)
        return {"rules": count}

    @delete("/tenants/{name:str}", summary="Delete a tenant", **CHANGE)
    async def delete_tenant(self, name: str, client: Client, scope: Scope) -> dict[str, str]:
        """Delete a tenant and all its samples. The default tenant is emptied instead."""
        actor_of(scope).require_in("metrics.delete", name)
        await operations.delete_tenant(client, name)
        return {"name": name}


def _count_rules(text: str) -> int:
    need_flaredb()
    from plasmacloud.flaredb.rules.rule_file import is_blank, read_rules

    if is_blank(text):
        raise ConfigError(
            "the rule file has no content", hint="to remove all rules, use a file that contains: groups: []"
        )
    return sum(len(group.rules) for group in read_rules(text))
