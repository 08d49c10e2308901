"""Finds the existing objects that a destination lacks, and queues them.

Between full scans, it checks 200 keys of the destination's listing every 5 s, or every minute on other S3 services.
"""

import time
from collections.abc import Callable
from typing import Final

from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.client import S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.encryption import BY_CUSTOMER
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.sites.comparison import Pair, pairs
from plasmacloud.lightningstor.sites.destination import Destination, is_outage
from plasmacloud.lightningstor.sites.outbox import Cause, Pending, enqueue
from plasmacloud.lightningstor.sites.precedence import mark_of

_SAMPLE_KEYS: Final = 200
_SCAN_KEYS: Final = 5000
_NATIVE_INTERVAL_S: Final = 5.0
_FOREIGN_INTERVAL_S: Final = 60.0
"""Other services charge for listings."""


class Backfill:
    """Checks one range of keys after another. As soon as an object is missing, it scans the whole bucket.

    ``is_active`` says whether a key is being replicated anyway. ``problem`` says why listings are unavailable.
    """

    def __init__(self, client: Client, bucket: str, destination: Destination, is_active: Callable[[str], bool]) -> None:
        self._client, self._bucket, self._destination, self._is_active = client, bucket, destination, is_active
        self.scanning = False
        self.problem = ""
        self._after = ""
        self._due_s = 0.0

    def scan(self) -> None:
        """Start a scan of the whole bucket."""
        self.scanning, self._after = True, ""

    def check_soon(self) -> None:
        self._due_s = 0.0

    async def seed(self) -> None:
        """Queue every key. This needs no listing, and also covers metadata, tags and delete markers."""
        batch = []
        async for key, value in scan_slowly(self._client, records.head_key(self._bucket)):
            batch.append(Pair(key, records.decode_version(value), None))
            if len(batch) == _SAMPLE_KEYS:
                await self._queue(batch, again=False)
                batch.clear()
        await self._queue(batch, again=False)

    async def step(self, *, native: bool) -> None:
        """Check the next range if it is due. ``native`` means that the destination is LightningStor."""
        if not self.scanning and time.monotonic() < self._due_s:
            return
        try:
            await self._check_range(native=native)
            self.problem = ""
        except S3Failed as error:
            if is_outage(error) or error.code == "InternalError":
                raise
            self.scanning, self.problem = False, str(error)
        self._due_s = time.monotonic() + (_NATIVE_INTERVAL_S if native else _FOREIGN_INTERVAL_S)

    async def _check_range(self, *, native: bool) -> None:
        limit, checked = _SCAN_KEYS if self.scanning else _SAMPLE_KEYS, list[Pair]()
        replicas = self._destination.objects(self._after, min(limit, 1000))
        async for pair in pairs(self._client, self._bucket, replicas, self._after):
            checked.append(pair)
            if len(checked) == limit:
                break
        absent = [pair for pair in checked if pair.replica is None]
        lost = await self._queue([pair for pair in absent if not _has_customer_key(pair)], again=True)
        doubtful = [pair for pair in checked if _has_customer_key(pair) or _may_be_stale(pair, native=native)]
        await self._queue(doubtful, again=False)
        is_whole_bucket = not self._after and len(checked) < limit
        self._after = checked[-1].key if len(checked) == limit else ""
        if self.scanning:
            self.scanning = bool(self._after)
        elif lost and not is_whole_bucket:
            self.scan()

    async def _queue(self, batch: list[Pair], *, again: bool) -> int:
        entries = [
            (key, Pending(Cause.BACKFILL, mark_of(version).written_ms))
            for key, version, _ in batch
            if version and not self._is_active(key)
        ]
        return len(await enqueue(self._client, self._bucket, entries, again=again))


def _has_customer_key(pair: Pair) -> bool:
    return pair.version is not None and pair.version.sealed_key.startswith(BY_CUSTOMER)


def _may_be_stale(pair: Pair, *, native: bool) -> bool:
    """Return whether a listed replica needs a closer look. ETags also differ through parts and encryption."""
    _, version, replica = pair
    if version is None or replica is None or replica.etag in (version.etag, mark_of(version).etag):
        return False
    are_digests = native and "-" not in version.etag + replica.etag
    return are_digests or replica.size != version.size or replica.modified_ms + 1000 < mark_of(version).written_ms
