"""Where keys are copied from: a running store, or the file of one."""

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
    """What a copy is made of."""

    async def revision(self) -> int:
        """The newest one."""

    def scan(self, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
        """The keys under a prefix as of that revision, in order."""

    async def leases(self) -> Collection[int]:
        """The ids of the leases that exist."""

    async def lease_ttl_s(self, lease_id: int) -> int:
        """For how long a lease was granted; 0: there is none."""


class StoreOrigin:
    """A running etcd or ChainFire."""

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
    """A database file of etcd. It has one revision."""

    def __init__(self, file: EtcdFile) -> None:
        self.file = file

    async def revision(self) -> int:
        return self.file.revision

    async def scan(self, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
        assert revision == self.file.revision
        for number, kv in enumerate(self.file):
            if number % _MAX_PAGE == 0:
                await asyncio.sleep(0)  # others have to do something, too
            if kv.key.startswith(prefix):
                yield kv

    async def leases(self) -> Collection[int]:
        return self.file.leases.keys()

    async def lease_ttl_s(self, lease_id: int) -> int:
        return self.file.leases.get(lease_id, 0)


async def newest_revision(client: Client) -> int:
    """At least that of every write that was acknowledged before."""
    return (await client.get(FIRST_KEY, count_only=True)).header.revision


async def scan(client: Client, prefix: bytes, revision: int) -> AsyncIterator[KeyValue]:
    """As `Client.scan`, but the pages follow the size of the values: one of a thousand could be a gigabyte."""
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
