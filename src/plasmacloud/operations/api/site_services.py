"""Describes the replication of buckets and metrics in the terms of `plasma site status`."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.records import REMOTES, SITES
from plasmacloud.vmc.sites.records import Replicated

_METADATA_STORE_S: Final = 3.0


async def read_services(client: Client, tls: TlsFiles | None = None) -> tuple[Replicated, ...]:
    """Describe the buckets and tenants. A separate metadata store that is down must not hold up a promotion of VMs."""
    from plasmacloud.backup.inventory import object_metadata

    metadata = None
    try:
        async with asyncio.timeout(_METADATA_STORE_S) as limit, object_metadata(client, tls) as metadata:
            if metadata is client:
                limit.reschedule(None)
            buckets = [item async for item in _buckets(metadata)]
    except (PlasmaError, TimeoutError) as error:
        if metadata is client:
            raise
        problem = f"cannot read the metadata store of the buckets: {str(error) or 'no answer'}"
        buckets = [Replicated(kind="bucket", name="*", role="", problem=problem)]
    return (*buckets, *[item async for item in _tenants(client)])


async def _buckets(client: Client) -> AsyncIterator[Replicated]:
    from plasmacloud.lightningstor.metadata.catalog import Catalog
    from plasmacloud.lightningstor.records import OPERATOR
    from plasmacloud.lightningstor.sites.status import is_replicated, read_receipt, read_status

    for bucket in await Catalog(client, OPERATOR).buckets():
        receipt = await read_receipt(client, bucket)
        if receipt is None and not is_replicated(bucket):
            continue
        status, lag_s = await read_status(client, bucket), None
        role = status.role.value if is_replicated(bucket) else "standby"
        if role == "standby" and receipt is not None and receipt.complete_ms:
            lag_s = round(max(0.0, time.time() - receipt.complete_ms / 1000), 1)
        elif role != "standby" and status.destination and not (status.scanning or status.blocked):
            lag_s = round(status.lag_s, 1)
        activity = "scanning" if status.scanning else ""
        yield Replicated(
            kind="bucket", name=bucket.name, role=role, lag_s=lag_s, activity=activity, problem=status.problem
        )


async def _tenants(client: Client) -> AsyncIterator[Replicated]:
    names = set[str]()
    for prefix in (REMOTES, SITES):
        names.update(
            kv.key.decode().removeprefix(prefix) for kv in await client.get(prefix, prefix=True, keys_only=True)
        )
    for name in sorted(names):
        from plasmacloud.flaredb.sites.state import read_link
        from plasmacloud.flaredb.sites.status import replication_status

        with contextlib.suppress(MetricsError):  # The tenant is being created or deleted.
            status = replication_status(await read_link(client, name), time.time())
            problem = "; ".join(status.problems())
            yield Replicated(kind="metrics", name=name, role=status.role.value, lag_s=status.lag_s, problem=problem)
