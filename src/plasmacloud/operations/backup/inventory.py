"""Reads from the store what there is to back up."""

from contextlib import AbstractAsyncContextManager

from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.flaredb.records import TENANTS
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.recovery.store_link import metadata_store
from plasmacloud.operations.backup.coverage import Coverage, sources_of
from plasmacloud.operations.backup.records import EXCLUDED, LOST, REPORTS, read_report
from plasmacloud.vmc.service.vms import read_inventory


async def read_sources(client: Client, tls: TlsFiles | None = None) -> dict[str, int]:
    """Return the creation time of each VM, bucket and tenant, by a name such as ``vms/web1``."""
    return sources_of(await read_inventory(client), await bucket_times(client, tls), await read_names(client, TENANTS))


async def read_names(client: Client, prefix: str) -> list[str]:
    """Return the rest of each key that starts with ``prefix``."""
    return [kv.key.decode().removeprefix(prefix) for kv in await client.get(prefix, prefix=True, keys_only=True)]


async def read_coverage(client: Client) -> Coverage:
    return Coverage(frozenset(await read_names(client, EXCLUDED)), tuple(await read_names(client, LOST)))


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
