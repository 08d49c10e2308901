"""Tenant administration. These operations require only write access to ChainFire."""

from collections.abc import Callable

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, delete, missing, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.flaredb import records
from plasmacloud.flaredb.errors import NoSuchTenant, RegionUnavailable
from plasmacloud.flaredb.records import TENANTS, RegionMap, Tenant
from plasmacloud.flaredb.rollup_state import done_key, read_state, read_time
from plasmacloud.identity.records import check_name


async def read_map(client: Client) -> RegionMap:
    return RegionMap({kv.key.decode(): kv for kv in await client.get(records.PREFIX, prefix=True)})


def write_tenant(now: RegionMap, before: Tenant, after: Tenant) -> Txn:
    """Return a transaction that updates a tenant if it is unchanged, and retires the members that were removed."""
    key = TENANTS + before.name
    kept = {region.id for region in after.regions}
    retired = [
        put(f"{records.RETIRED}{member}", str(region.id) if kept and region.id not in kept else "")
        for region in before.regions
        for member in sorted({*region.members, *region.leaving} - after.members)
    ]
    return _if_unchanged(now, key).then(put(key, rewrite(now.view.get(key), after.stamped(before))), *retired)


def remove_tenant(now: RegionMap, tenant: Tenant) -> Txn:
    """Return a transaction that deletes a tenant if it is unchanged. The tenant ``default`` is emptied instead."""
    name, key = tenant.name, TENANTS + tenant.name
    prefixes = records.REMOTES, records.FORWARDING, records.SITES, records.RULES, records.RULE_STATES
    empty = msgspec.json.encode(Tenant(name=name, copies=tenant.copies, last_wins=True))
    return _if_unchanged(now, key).then(
        put(key, empty) if name == records.DEFAULT_TENANT else delete(key),
        *([put(f"{records.DELETED}{tenant.identity}")] if tenant.regions else []),
        *(delete(prefix + name) for prefix in prefixes),
        *(put(f"{records.RETIRED}{member}") for member in sorted(tenant.members)),
        *(put(done_key(name, each), "0") for each in tenant.rollups),  # The name may be used again.
        delete(f"{records.CURSORS}{name}/", prefix=True),
    )


def _if_unchanged(now: RegionMap, key: str) -> Txn:
    return Txn().when(mod_revision(key) == now.view[key].mod_revision if key in now.view else missing(key))


async def create_tenant(client: Client, tenant: Tenant) -> bool:
    """Create a tenant. Return False if the name is already taken."""
    key = TENANTS + check_name(tenant.name, "tenant")
    return (await client.txn(Txn().when(missing(key)).then(put(key, msgspec.json.encode(tenant))))).succeeded


async def plan_update(client: Client, name: str, update: Callable[[Tenant], Tenant]) -> tuple[RegionMap, Tenant]:
    """Validate an update without making it. Return the current records and the updated tenant."""
    now = await read_map(client)
    if name not in now.tenants:
        raise NoSuchTenant(name)
    after = update(now.tenants[name])
    _check_rollups(now.tenants | {name: after})
    _check_settings(now.tenants[name], after)
    await _check_intervals(client, now.tenants[name], after)
    return now, after


async def update_tenant(client: Client, name: str, update: Callable[[Tenant], Tenant]) -> None:
    """Update a tenant with compare-and-swap. ``update`` is called again after each conflict."""
    for _ in range(20):
        now, after = await plan_update(client, name, update)
        rewinds = [put(*each) for each in await _rewound_cursors(client, now.tenants[name], after)]
        if (await client.txn(write_tenant(now, now.tenants[name], after).then(*rewinds))).succeeded:
            return
    raise RegionUnavailable(f"too many concurrent updates of tenant {name}; try again")


async def delete_tenant(client: Client, name: str) -> None:
    """Delete a tenant and all its samples."""
    for _ in range(20):
        now = await read_map(client)
        if (tenant := now.tenants.pop(name, None)) is None:
            raise NoSuchTenant(name)
        _check_rollups(now.tenants)
        if (await client.txn(remove_tenant(now, tenant))).succeeded:
            return
    raise RegionUnavailable(f"tenant {name} was modified concurrently; try again")


async def set_rules(client: Client, name: str, text: str) -> None:
    """Store a tenant's rule file, which the caller has validated."""
    now = await read_map(client)
    if name not in now.tenants:
        raise NoSuchTenant(name)
    await client.put(records.RULES + name, text)


async def _rewound_cursors(client: Client, before: Tenant, after: Tenant) -> list[tuple[str, str]]:
    """Return the new cursors of removed rollups. They miss late samples, so they start over if they are added again."""
    cursors = []
    for rollup in {*before.rollups} - {*after.rollups}:
        key, floor_ms = done_key(before.name, rollup), await read_time(client, records.floor_key(before.name))
        cursors.append((key, str(min(await read_time(client, key), floor_ms // rollup.every_ms * rollup.every_ms))))
    return cursors


async def _check_intervals(client: Client, before: Tenant, after: Tenant) -> None:
    intervals = {each.into: each.every_ms for each in before.rollups}
    for rollup in {*after.rollups} - {*before.rollups}:
        if other_ms := intervals.get(rollup.into) or (await read_state(client, after.name, rollup)).other_interval_ms:
            raise ConfigError(
                f"tenant {rollup.into} holds rollups at intervals of {other_ms / 60_000:g}m, which cannot be changed",
                hint="create another tenant for the new interval, and add a --rollup for it",
            )


def _check_settings(before: Tenant, after: Tenant) -> None:
    if before.last_wins and not after.last_wins:
        raise ConfigError(
            f"the last write wins in tenant {before.name}, and that cannot be undone",
            hint="create a tenant with --duplicates largest",
        )


def _check_rollups(tenants: dict[str, Tenant]) -> None:
    targets = [rollup.into for tenant in tenants.values() for rollup in tenant.rollups]
    for name in targets:
        if name not in tenants or tenants[name].rollups or targets.count(name) > 1:
            raise ConfigError(
                f"rollup target {name} must be a tenant that receives only this rollup and has no rollups"
            )
