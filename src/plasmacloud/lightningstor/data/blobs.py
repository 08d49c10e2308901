"""Writes blobs to enough machines, and reads them from whichever have them."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterable
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.lightningstor.data import stripes
from plasmacloud.lightningstor.data.blob_ids import IdRuns
from plasmacloud.lightningstor.data.blob_writer import BlobWriter
from plasmacloud.lightningstor.data.block_checksums import WHOLE_READ_BYTES
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.peers import DiskCall, DiskPeers
from plasmacloud.lightningstor.data.stripe_writer import StripeWriter
from plasmacloud.lightningstor.data.stripes import DATA_SHARDS, SHARDS, STRIPE_BYTES, piece_checksum, stripe_name
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.layout import one_of_each_server
from plasmacloud.lightningstor.records import Blob, ObjectDisk
from plasmacloud.rpc.bulk import Bytes

_HEDGE_S: Final = 0.25
"""The hedging delay, after which a read also asks one more disk."""
_DEADLINE_S: Final = 40.0
_RANGE_DEADLINE_S: Final = 1.0
"""After this long, a range is taken from its whole stripe, which depends on no single disk."""


class Blobs:
    """Reads and writes blobs across the cluster's disks. Raises `S3Error`."""

    def __init__(self, peers: DiskPeers, copies: int) -> None:
        self.copies = copies
        self.writer = StripeWriter(peers, copies)
        self._runs = IdRuns()
        self._peers = peers
        peers.rebuild = self._rebuild

    def begin(self) -> BlobWriter:
        return BlobWriter(self.writer, self._runs, self._peers.layout)

    def has_machines(self) -> bool:
        """Return whether enough servers are online for a write."""
        return len(self._peers.layout.servers) > self.copies // 2

    async def read(self, blobs: Iterable[Blob], start: int, end: int) -> AsyncGenerator[Bytes, None]:
        """Yield the bytes from ``start`` to ``end`` of the concatenated blobs."""
        for blob in blobs:
            for number in range(max(0, start) // STRIPE_BYTES, -(-min(end, blob.size) // STRIPE_BYTES)):
                if start < blob.size:
                    at = number * STRIPE_BYTES
                    yield await self._read_range(blob, number, max(0, start - at), end - at)
            start, end = start - blob.size, end - blob.size

    async def read_stripe(self, blob: Blob, number: int) -> Bytes:
        """Read one whole stripe, from a local disk if possible."""
        name = stripe_name(blob.id, number)
        own = None if blob.coded else self._own_holder(name)
        if own is not None and (copy := await own.get_quickly(name + b"\0", _HEDGE_S)) is not None:
            return copy
        return await self._search(name, blob.coded, own_first=True)

    async def _read_range(self, blob: Blob, number: int, start: int, end: int) -> Bytes:
        """Read a range of one stripe. For a short one, the disks read only the blocks that hold it."""
        name, length = stripe_name(blob.id, number), min(STRIPE_BYTES, blob.size - number * STRIPE_BYTES)
        end = min(end, length)
        if length > WHOLE_READ_BYTES and 0 < end - start <= length // 2:
            shares = stripes.locate(length, start, end, coded=blob.coded)
            data = b"".join(await asyncio.gather(*(self._read_share(name, blob.coded, *share) for share in shares)))
            if len(data) == end - start:
                return data
        return memoryview(await self.read_stripe(blob, number))[start:end]

    async def _read_share(self, stripe: bytes, coded: bool, shard: int, start: int, end: int) -> Bytes:
        """Return a range of one piece, or nothing if its usual disks are away or lack it."""
        name, found = stripe + bytes([shard]), dict[bytes, Bytes]()
        disks = self._likely_holders(stripe, coded, own_first=True)[: SHARDS if coded else self.copies]
        if coded:
            expected = one_of_each_server(self._peers.layout.ranking(stripe))[shard : shard + 1]
            disks.sort(key=lambda disk: disk not in expected)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RANGE_DEADLINE_S):
                await self._collect(name, disks, 1, found, start, end)
        return found.get(name, b"")

    def _own_holder(self, name: bytes) -> LocalDisk | None:
        """Return the local disk that should hold a copy of the stripe, if any."""
        local = self._peers.local
        if len(local) == 1 and len(self._peers.layout.servers) <= self.copies:
            return next(iter(local.values()))
        holders = self._likely_holders(name, coded=False, own_first=True)
        return local.get(holders[0].id) if holders else None

    async def _search(self, name: bytes, coded: bool, *, own_first: bool) -> Bytes:
        needed, found = DATA_SHARDS if coded else 1, dict[bytes, Bytes]()
        for _ in range(2):  # a piece may move from a disk not yet asked to one that has been
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_DEADLINE_S / 2):
                    await self._collect(name, self._likely_holders(name, coded, own_first=own_first), needed, found)
            if len(found) >= needed:
                return stripes.decode(found.values()) if coded else found[name + b"\0"]
        raise S3Error("ServiceUnavailable", "too many disks that hold this object are offline or damaged")

    def _likely_holders(self, name: bytes, coded: bool, *, own_first: bool) -> list[ObjectDisk]:
        """Return all online disks, starting with those that should hold a piece of the stripe."""
        layout = self._peers.layout
        there = [disk for disk in layout.ranking(name) if disk.id in layout.free_bytes or disk.id in self._peers.local]
        likely = {disk.id for disk in one_of_each_server(there)[: SHARDS if coded else self.copies]}
        return sorted(there, key=lambda disk: (disk.id not in likely, (disk.id in self._peers.local) != own_first))

    async def _collect(
        self, name: bytes, untried: list[ObjectDisk], needed: int, found: dict[bytes, Bytes], *span: int
    ) -> None:
        asked, slow = set[asyncio.Task[None]](), 0
        try:
            while len(found) < needed and (asked or untried):
                while untried and len(asked) - slow < needed - len(found):
                    asked.add(asyncio.create_task(self._get(untried.pop(0), name, found, *span)))
                done, asked = await asyncio.wait(asked, timeout=_HEDGE_S, return_when=asyncio.FIRST_COMPLETED)
                slow += not done
        finally:
            for task in asked:
                task.cancel()

    async def _get(self, disk: ObjectDisk, prefix: bytes, found: dict[bytes, Bytes], *span: int) -> None:
        with contextlib.suppress(PlasmaError):
            heads, body = await self._peers.ask(disk, DiskCall.GET_RANGE if span else DiskCall.GET, prefix, *span)
            for name, checksum, length in heads:
                data, body = body[:length], body[length:]
                if disk.id in self._peers.local or piece_checksum(name, data) == checksum:
                    found[name] = data

    async def _rebuild(self, piece: bytes, coded: bool) -> Bytes:
        stripe = await self._search(piece[:-1], coded, own_first=False)
        return stripes.encode(stripe)[piece[-1]] if coded else stripe
