"""Asynchronous replication of a bucket to any other S3 service.

Each change adds its key to an outbox in the same transaction. The leader sends the object's current state, and removes
the key unless it was added again. So an outage of any length costs one record per key, and repeats are harmless.
"""

import asyncio
from typing import Final
from urllib.parse import quote, urlencode

from msgspec.structs import replace

from plasmacloud.base.keys import prefix_end
from plasmacloud.base.logging import get_logger
from plasmacloud.client import KeyValue, Txn, delete, mod_revision, put
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.encryption import BY_CUSTOMER, Keyring, read_data
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.records import Bucket, RemoteBucket, outbox_key

_AT_ONCE: Final = 8
_PAGES_A_TURN: Final = 200

log = get_logger("s3")


class BucketReplicator:
    """The replicator for one term of leadership."""

    def __init__(self, catalog: Catalog, blobs: Blobs, keys: Keyring) -> None:
        self._keys = keys
        self._catalog = catalog
        self._client = catalog.client
        self._blobs = blobs
        self._next: dict[str, bytes] = {}  # by bucket: where to resume, so that a rejected key blocks no other

    async def step(self) -> None:
        """Replicate a batch from each bucket, then raise the first error, if any."""
        problems: list[BaseException] = []
        for bucket in await self._catalog.buckets():
            if bucket.remote is not None:
                if not bucket.remote.seeded:
                    await self._seed(bucket.name, bucket.remote)
                problems += await self._turn(bucket.name, bucket.remote)
        if problems:
            raise problems[0]

    async def _seed(self, name: str, remote: RemoteBucket) -> None:
        puts = []
        async for key, _ in scan_slowly(self._client, records.head_key(name)):
            puts.append(put(outbox_key(name, key)))
            if len(puts) == 100:
                await self._client.txn(Txn().then(*puts))
                puts.clear()
        await self._client.txn(Txn().then(*puts))

        def seeded(bucket: Bucket) -> Bucket:
            return replace(bucket, remote=replace(remote, seeded=True)) if bucket.remote == remote else bucket

        await self._catalog.update_bucket(name, seeded)

    async def _turn(self, name: str, remote: RemoteBucket) -> list[BaseException]:
        outbox, problems = outbox_key(name), list[BaseException]()
        async with S3Client(remote.account, attempts=1) as other:
            for _ in range(_PAGES_A_TURN):
                page = await self._client.get(
                    self._next.pop(name, outbox), range_end=prefix_end(outbox), limit=_AT_ONCE
                )
                sent = await asyncio.gather(
                    *(self._send(other, name, remote, kv) for kv in page), return_exceptions=True
                )
                problems += [each for each in sent if each is not None]
                if page.more:
                    self._next[name] = page.kvs[-1].key + b"\0"
                if not page.more or None not in sent:
                    break
        return problems

    async def _send(self, other: S3Client, name: str, remote: RemoteBucket, entry: KeyValue) -> None:
        key = entry.key.removeprefix(outbox_key(name)).decode()
        found = (await self._client.get(records.head_key(name, key))).first
        head = None if found is None else records.decode_version(found.value)
        path = S3Path(remote.bucket, remote.prefix).below(key)
        if entry.value == records.IF_ABSENT and not await _is_absent(other, path):
            log.debug("a restored object is not replicated, because the replica may be newer", bucket=name, key=key)
        elif head is not None and head.sealed_key.startswith(BY_CUSTOMER):
            log.warning("an object is not replicated, because only its customer has the key", bucket=name, key=key)
        elif head is not None and not head.marker:
            blobs = [part.blob for part in await self._catalog.parts_of(head)]
            tags = {"x-amz-tagging": urlencode(head.tags, quote_via=quote)} if head.tags else {}
            headers = {name: value for name, value in head.headers.items() if name != records.STORAGE_CLASS} | tags
            if data_key := head.sealed_key and self._keys.unseal(head.sealed_key):
                headers["x-amz-server-side-encryption"] = "AES256"
            await other.upload(path, read_data(self._blobs, blobs, 0, head.size, data_key), head.size, headers)
        elif remote.deletes and entry.value != records.IF_ABSENT:
            await other.ask("DELETE", path)
        await self._client.txn(Txn().when(mod_revision(entry.key) == entry.mod_revision).then(delete(entry.key)))


async def _is_absent(other: S3Client, path: S3Path) -> bool:
    """Return whether an object certainly does not exist. A key that may only write cannot tell."""
    try:
        await other.ask("HEAD", path)
    except S3Failed as error:
        if error.code not in ("403", "404"):
            raise
        return error.code == "404"
    return False
