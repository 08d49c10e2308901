"""Prepares a restored store for a disaster recovery after all disks were lost.

The store still describes the old disks. `declare_disks_lost` removes those records before any service starts, and lists
each VM, bucket, tenant and pool under `LOST`, for `recovery` to work through.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.coverage import unstarted_copies
from plasmacloud.backup.inventory import read_incarnations, read_names, read_sources
from plasmacloud.backup.records import ACCESS, EXCLUDED, FOLDERS, LOST, REPORTS, UNSEARCHED
from plasmacloud.backup.restore import PointInTime
from plasmacloud.backup.services.object_settings import OBJECT_SETTINGS, as_restored
from plasmacloud.base import store_keys
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, delete, missing, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.flaredb import records as metrics
from plasmacloud.flaredb.operations import read_map, update_tenant
from plasmacloud.lightningstor import records as objects
from plasmacloud.vmc.model import records as vm_records
from plasmacloud.vmc.model.failover_settings import LEASE_KEY, RESTART_DELAY_KEY
from plasmacloud.vmc.model.host_selectors import HOST_TAGS
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, HOST_STOP_KEY, SETTINGS_KEY
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS
from plasmacloud.vmc.model.resync_rate import RESYNC_RATE_KEY
from plasmacloud.vmc.model.site_roles import SiteLink
from plasmacloud.vmc.service.vms import read_inventory

KINDS: Final = ("images", "vms", "objects", "buckets", "metrics")
"""The kinds of sources, in the order in which they are restored."""
_VM_SETTINGS: Final = (
    LEASE_KEY,
    RESTART_DELAY_KEY,
    RESYNC_RATE_KEY,
    SETTINGS_KEY,
    HOST_STOP_KEY,
    AUTO_REPAIR_KEY,
)
_KEPT_OF_OBJECTS: Final = (objects.ACCESS_KEYS, objects.BUCKETS, objects.WEBHOOKS)
_KEPT_OF_METRICS: Final = tuple(map(str.encode, (metrics.TENANTS, metrics.SITES, metrics.DELETED, metrics.ABANDONED)))
"""A tenant's site record has the term with which it refuses the samples of an earlier primary."""
_ANY_SERIES: Final = 1 << 31


class LostSource(msgspec.Struct, frozen=True, kw_only=True):
    """A source that is waiting to be restored. Without a ``point``, its newest backup is used.

    ``max_series`` is a tenant's own limit, which is lifted meanwhile, because its history may have more series.
    """

    identity: str = ""
    point: PointInTime | None = None
    max_series: int | None = None
    blank_ns: int | None = None
    """The creation time of a VM that the store has as never started, although it has a backup."""
    successor: str = ""
    """Says how to restore another VM or bucket that took this name after the store's backup."""
    site: SiteLink | None = None
    """A replicated VM's link, which the VM's own backup lacks if it is older than the replication."""


async def read_lost(client: Client) -> dict[str, LostSource]:
    return {
        stored.key.decode().removeprefix(LOST): msgspec.json.decode(stored.value or b"{}", type=LostSource)
        for stored in await client.get(LOST, prefix=True)
    }


async def mark_lost(client: Client, names: Iterable[str], point: PointInTime | None, tls: TlsFiles | None) -> None:
    """List sources as waiting to be restored, unless they are excluded from backups."""
    incarnations = await read_incarnations(client, tls)
    limits = {f"metrics/{name}": tenant.max_series for name, tenant in (await read_map(client)).tenants.items()}
    links = {f"vms/{name}": vm.spec.site for name, vm in (await read_inventory(client)).vms.items() if vm.spec}
    for name in set(names).difference(await read_names(client, EXCLUDED)):
        identity = incarnations[name].identity if name in incarnations else ""
        lost = LostSource(identity=identity, point=point, max_series=limits.get(name), site=links.get(name))
        await client.txn(Txn().when(missing(LOST + name)).then(put(LOST + name, msgspec.json.encode(lost))))


async def unmark_lost(client: Client, source: str) -> None:
    """Record that a source has been restored or given up."""
    kind, _, name = source.partition("/")
    limit = (await read_lost(client)).get(source, LostSource()).max_series if kind == "metrics" else None
    if limit is not None and name in (await read_map(client)).tenants:
        await update_tenant(
            client, name, lambda it: replace(it, max_series=limit) if it.max_series == _ANY_SERIES else it
        )
    await client.delete(LOST + source)


async def forget_directories(client: Client) -> None:
    """Remove the identities of pool and backup directories from a restored store, whose machines may be new ones."""
    for prefix in (store_keys.VMC + "directories/", FOLDERS, REPORTS, ACCESS):
        await client.delete(prefix, prefix=True)


async def declare_disks_lost(client: Client, point: PointInTime | None = None) -> list[str]:
    """Remove the records of all disks from a restored store, and return what was lost. It may be repeated."""
    if (await client.get(objects.STORE)).kvs:
        # A separate metadata store is either lost too, or still serves the original cluster. It is never contacted.
        pending = put(LOST + OBJECT_SETTINGS, msgspec.json.encode(LostSource(point=point)))
        await client.txn(Txn().then(pending, delete(objects.STORE), delete(objects.PREFIX, prefix=True)))
    inventory = await read_inventory(client)
    pools = {f"images/{key.partition('/')[0]}" for key in await read_names(client, vm_records.IMAGE_SERVERS)}
    # A VM that has never run needs only its definition, unless it is a restored VM or a clone.
    new = [vm.spec for vm in inventory.vms.values() if vm.spec and not vm.spec.deleted and not vm.highest_generation]
    copies = unstarted_copies(inventory)
    unused = [spec.name for spec in new if f"vms/{spec.name}" not in copies]
    await mark_lost(client, {*pools, *copies, *await read_sources(client)}, point, None)
    await client.delete(UNSEARCHED, prefix=True)
    if point is None:
        await client.txn(Txn().then(*(put(UNSEARCHED + kind) for kind in KINDS if kind != "objects")))
    kept = [(prefix + name).encode() for name in unused for prefix in (vm_records.VMS, vm_records.SEEDS)]
    kept += [key.encode() for key in _VM_SETTINGS]
    kept += [(POOL_SETTINGS + pool).encode() for pool in await read_names(client, POOL_SETTINGS)]
    kept += [(HOST_TAGS + host).encode() for host in await read_names(client, HOST_TAGS)]
    await _delete_except(client, store_keys.VMC.encode(), [(key, key + b"\0") for key in kept])
    await _delete_except(client, objects.PREFIX, [(each, prefix_end(each)) for each in _KEPT_OF_OBJECTS])
    await client.delete(store_keys.S3, prefix=True)
    async for bucket in client.scan(objects.BUCKETS, prefix=True, page=50):
        await client.put(bucket.key, as_restored(bucket.value))
    lost = await read_names(client, LOST)
    await _delete_except(client, store_keys.FLAREDB.encode(), [(each, prefix_end(each)) for each in _KEPT_OF_METRICS])
    region_map = await read_map(client)
    for name, tenant in region_map.tenants.items():
        key = metrics.TENANTS + name
        await client.put(f"{metrics.ABANDONED}{tenant.identity}")
        limit = _ANY_SERIES if f"metrics/{name}" in lost else tenant.max_series
        await client.put(key, rewrite(region_map.view[key], replace(tenant, regions=(), max_series=limit)))
    await client.delete(metrics.CURSORS, prefix=True)
    return lost


async def _delete_except(client: Client, prefix: bytes, kept: list[tuple[bytes, bytes]]) -> None:
    start = prefix
    for end, following in [*sorted(kept), (prefix_end(prefix), b"")]:
        if start < end:
            await client.delete(start, range_end=end)
        start = following
