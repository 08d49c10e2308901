"""Reads from the store what there is to back up."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import msgspec

from plasmacloud.backup.catalog.index import status_entries
from plasmacloud.backup.coverage import Coverage, sources_of
from plasmacloud.backup.records import CONFIRMED_KEYS, EXCLUDED, LOST, REPORTS, Backup, Report, read_report
from plasmacloud.backup.reports import with_catalog
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError, Txn, delete, mod_revision
from plasmacloud.flaredb.records import TENANTS
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.recovery.store_link import metadata_store
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import IMAGE_SERVERS
from plasmacloud.vmc.service.vms import read_inventory


class Incarnation(NamedTuple):
    """The VM or bucket that has a name now. ``identity`` is as in `Backup.identity`."""

    identity: str
    created_ns: int

    def owns(self, backup: Backup) -> bool:
        """Return whether this is its backup. A restored VM keeps its identity, but needs a backup of its own."""
        return backup.identity in ("", self.identity) and backup.taken_ns >= self.created_ns


class _Project(msgspec.Struct):
    created_s: float = 0.0


async def read_incarnations(client: Client, tls: TlsFiles | None) -> dict[str, Incarnation]:
    """Return the VMs and buckets by a name such as ``vms/web1``."""
    specs = [vm.spec for vm in (await read_inventory(client)).vms.values() if vm.spec is not None]
    buckets = await bucket_times(client, tls)
    return {
        **{f"vms/{spec.name}": Incarnation(spec.uuid, spec.created_ns) for spec in specs if not spec.staging},
        **{f"buckets/{name}": Incarnation(str(at_ns // 10**6), at_ns) for name, at_ns in buckets.items()},
    }


async def project_created_ns(client: Client, project: str) -> int:
    """Return when a project was created, or 0 if that is unknown. See `Backup.is_of_project`."""
    stored = None if project == DEFAULT_PROJECT else (await client.get(PROJECTS + project)).first
    return 0 if stored is None else int(msgspec.json.decode(stored.value, type=_Project).created_s * 1e9)


async def drop_inherited_exclusions(client: Client, incarnations: Mapping[str, Incarnation]) -> None:
    """Delete the exclusions of VMs and buckets whose names have been given to new ones."""
    for stored in await client.get(EXCLUDED, prefix=True):
        current = incarnations.get(stored.key.decode().removeprefix(EXCLUDED))
        if current is not None and stored.value.decode() not in ("", current.identity):
            await client.txn(Txn().when(mod_revision(stored.key) == stored.mod_revision).then(delete(stored.key)))


async def read_sources(
    client: Client, tls: TlsFiles | None = None, inventory: Inventory | None = None
) -> dict[str, int]:
    """Return the creation time of each VM, bucket and tenant, by a name such as ``vms/web1``.

    A caller that has just read the ``inventory`` passes it, because it is by far the largest part.
    """
    inventory = await read_inventory(client) if inventory is None else inventory
    return sources_of(inventory, await bucket_times(client, tls), await read_names(client, TENANTS))


async def read_reports(client: Client, inventory: Inventory) -> tuple[Report, ...]:
    """Return the reports of the backup runs, completed from the catalogue. Undecodable ones are skipped."""
    runs = (decode_or_none(kv, Report) for kv in await client.get(REPORTS, prefix=True))
    return with_catalog([run for run in runs if run is not None], await status_entries(client), inventory)


async def read_image_sources(client: Client) -> list[str]:
    """Return a name such as ``images/default`` for each pool."""
    return sorted({f"images/{key.partition('/')[0]}" for key in await read_names(client, IMAGE_SERVERS)})


async def read_names(client: Client, prefix: str) -> list[str]:
    """Return the rest of each key that starts with ``prefix``."""
    return [kv.key.decode().removeprefix(prefix) for kv in await client.get(prefix, prefix=True, keys_only=True)]


async def read_coverage(client: Client) -> Coverage:
    excluded, lost, confirmed = [await read_names(client, each) for each in (EXCLUDED, LOST, CONFIRMED_KEYS)]
    return Coverage(frozenset(excluded), tuple(lost), frozenset(confirmed))


async def read_buckets(client: Client) -> dict[str, records.Bucket]:
    found = [records.decode_bucket(kv.value) async for kv in client.scan(records.BUCKETS, prefix=True)]
    return {bucket.name: bucket for bucket in found}


async def bucket_times(client: Client, tls: TlsFiles | None) -> dict[str, int]:
    """Return the creation time of each bucket in nanoseconds.

    While a separate metadata store is down, the last reports are used, so that the other sources are still backed up.
    """
    try:
        async with object_metadata(client, tls) as metadata:
            return {name: bucket.created_ms * 10**6 for name, bucket in (await read_buckets(metadata)).items()}
    except ClientError:
        reports = [await read_report(client, machine) for machine in await read_names(client, REPORTS)]
        return {name: created_ns for report in reports if report for name, created_ns in report.buckets.items()}


def object_metadata(client: Client, tls: TlsFiles | None) -> AbstractAsyncContextManager[Client]:
    """Connect to the store that holds buckets and access keys, which may be a separate one."""
    return metadata_store(client, lambda endpoints: Client(endpoints, tls=None if tls is None else ClientTls(tls)))
