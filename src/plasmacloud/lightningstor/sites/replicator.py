"""The leader's job that keeps a `BucketLink` running for each replicated bucket, and publishes their summary."""

import asyncio
import time
from typing import Final

import msgspec

from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Bucket
from plasmacloud.lightningstor.sites.link import BucketLink
from plasmacloud.lightningstor.sites.status import is_replicated, read_status, summarize, summary_in

_TRANSFERS: Final = 16
"""The number of large request bodies that all buckets together may hold in memory."""
_SUMMARY_INTERVAL_S: Final = 3.0


class BucketReplicator:
    """The replicator for one term of leadership."""

    def __init__(self, catalog: Catalog, blobs: Blobs, keys: Keyring) -> None:
        self._catalog, self._blobs, self._keys = catalog, blobs, keys
        self._links: dict[str, BucketLink] = {}
        self._transfers = asyncio.Semaphore(_TRANSFERS)
        self._summary_at_s = 0.0

    async def step(self) -> None:
        """Step each bucket's link, then raise the first error, if any."""
        buckets = {bucket.name: bucket for bucket in await self._catalog.buckets() if is_replicated(bucket)}
        for name in [name for name, link in self._links.items() if not link.serves(buckets.get(name))]:
            link = self._links.pop(name)
            await link.close(abort_uploads=not link.has_destination_of(buckets.get(name)))
        errors = await asyncio.gather(*map(self._step_bucket, buckets.values()), return_exceptions=True)
        if time.monotonic() >= self._summary_at_s:
            await self._publish_summary(list(buckets.values()))
            self._summary_at_s = time.monotonic() + _SUMMARY_INTERVAL_S
        for error in errors:
            if error is not None:
                raise error

    async def aclose(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links.values()))

    async def _step_bucket(self, bucket: Bucket) -> None:
        if bucket.remote is not None:
            if bucket.name not in self._links:
                self._links[bucket.name] = BucketLink(self._catalog, self._blobs, self._keys, bucket, self._transfers)
            await self._links[bucket.name].step()

    async def _publish_summary(self, buckets: list[Bucket]) -> None:
        client = self._catalog.client
        summary = summarize([await read_status(client, bucket) for bucket in buckets])
        if summary != summary_in({kv.key.decode(): kv for kv in await client.get(records.REPLICATION)}):
            await client.put(records.REPLICATION, msgspec.json.encode(summary))
