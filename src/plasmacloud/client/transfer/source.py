"""Sources of a store copy: a running store or an etcd database file."""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Final, Protocol

from plasmacloud.base.keys import FIRST_KEY, after, prefix_end
from plasmacloud.client.client import Client
from plasmacloud.client.errors import LeaseNotFound
from plasmacloud.client.transfer.etcd_file import EtcdFile
from plasmacloud.client.types import KeyValue

_PAGE_BYTES: Final = 4 << 20
_MAX_PAGE: Final = 5000


class Origin(Protocol):
    """The source of a store copy."""

    async def revision(self) -> int:
        """Return the latest revision."""

    def scan(self, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
        """Yield the keys under ``prefix`` at ``revision``, in key order."""

    async def leases(self) -> Collection[int]:
        """Return the IDs of all leases."""

    async def lease_ttl_s(self, lease_id: int) -> int:
        """Return the granted TTL of a lease, or 0 if it does not exist."""


class StoreOrigin:
    """A running etcd or ChainFire cluster as the source of a copy."""

    def __init__(self, client: Client) -> None:
        self.client = client

    async def revision(self) -> int:
        return await newest_revision(self.client)

    def scan(self, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
        return scan(self.client, prefix, revision)

    async def leases(self) -> Collection[int]:
        return await self.client.leases()

    async def lease_ttl_s(self, lease_id: int) -> int:
        try:
            return (await self.client.lease_time_to_live(lease_id)).granted_ttl_s
        except LeaseNotFound:
            return 0


class FileOrigin:
    """An etcd database file as the source of a copy. Only its latest revision can be read."""

    def __init__(self, file: EtcdFile) -> None:
        self.file = file

    async def revision(self) -> int:
        return self.file.revision

    async def scan(self, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
        assert revision == self.file.revision
        for number, kv in enumerate(self.file):
            if number % _MAX_PAGE == 0:
                await asyncio.sleep(0)  # let other tasks run
            if kv.key.startswith(prefix):
                yield kv

    async def leases(self) -> Collection[int]:
        return self.file.leases.keys()

    async def lease_ttl_s(self, lease_id: int) -> int:
        return self.file.leases.get(lease_id, 0)


async def newest_revision(client: Client) -> int:
    """Return a revision that includes every write acknowledged before the call."""
    return (await client.get(FIRST_KEY, count_only=True)).header.revision


async def scan(client: Client, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
    """Scan like `Client.scan`, but adapt the page size to the values: 1000 large values could be a gigabyte."""
    start, end = prefix or FIRST_KEY, prefix_end(prefix)
    page = 50
    while True:
        answer = await client.get(start, range_end=end, limit=page, revision=revision)
        for kv in answer.kvs:
            yield kv
        if not answer.more:
            return
        start = after(answer.kvs[-1].key)
        size = sum(len(kv.key) + len(kv.value) for kv in answer.kvs)
        page = max(1, min(_MAX_PAGE, 4 * page, page * _PAGE_BYTES // max(size, 1)))
