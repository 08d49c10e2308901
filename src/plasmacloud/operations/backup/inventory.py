"""Reads from the store what there is to back up."""

from plasmacloud.client import Client
from plasmacloud.flaredb.records import TENANTS
from plasmacloud.lightningstor import records
from plasmacloud.operations.backup.coverage import Coverage, sources_of
from plasmacloud.operations.backup.records import EXCLUDED, LOST
from plasmacloud.vmc.service.vms import read_inventory


async def read_sources(client: Client) -> dict[str, int]:
    """Return the creation time of each VM, bucket and tenant, by a name such as ``vms/web1``."""
    return sources_of(await read_inventory(client), await bucket_times(client), await read_names(client, TENANTS))


async def read_names(client: Client, prefix: str) -> list[str]:
    """Return the rest of each key that starts with ``prefix``."""
    return [kv.key.decode().removeprefix(prefix) for kv in await client.get(prefix, prefix=True, keys_only=True)]


async def read_coverage(client: Client) -> Coverage:
    return Coverage(frozenset(await read_names(client, EXCLUDED)), tuple(await read_names(client, LOST)))


async def read_buckets(client: Client) -> dict[str, records.Bucket]:
    found = [records.decode_bucket(kv.value) async for kv in client.scan(records.BUCKETS, prefix=True)]
    return {bucket.name: bucket for bucket in found}


async def bucket_times(client: Client) -> dict[str, int]:
    """Return the creation time of each bucket in nanoseconds."""
    return {name: bucket.created_ms * 10**6 for name, bucket in (await read_buckets(client)).items()}
