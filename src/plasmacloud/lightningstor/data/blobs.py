"""Writes blobs to enough machines, and reads them from whichever have them."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterable
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.lightningstor.data import stripes
from plasmacloud.lightningstor.data.blob_ids import IdRuns
from plasmacloud.lightningstor.data.blob_writer import BlobWriter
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
                    stripe = await self.read_stripe(blob, number)
                    at = number * STRIPE_BYTES
                    yield memoryview(stripe)[max(0, start - at) : end - at]
            start, end = start - blob.size, end - blob.size

    async def read_stripe(self, blob: Blob, number: int) -> Bytes:
        """Read one whole stripe, from a local disk if possible."""
        name = stripe_name(blob.id, number)
        own = None if blob.coded else self._own_holder(name)
        if own is not None and (copy := await own.get_quickly(name + b"\0", _HEDGE_S)) is not None:
            return copy
        return await self._search(name, blob.coded, own_first=True)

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

    async def _collect(self, name: bytes, untried: list[ObjectDisk], needed: int, found: dict[bytes, Bytes]) -> None:
        asked, slow = set[asyncio.Task[None]](), 0
        try:
            while len(found) < needed and (asked or untried):
                while untried and len(asked) - slow < needed - len(found):
                    asked.add(asyncio.create_task(self._get(untried.pop(0), name, found)))
                done, asked = await asyncio.wait(asked, timeout=_HEDGE_S, return_when=asyncio.FIRST_COMPLETED)
                slow += not done
        finally:
            for task in asked:
                task.cancel()

    async def _get(self, disk: ObjectDisk, stripe: bytes, found: dict[bytes, Bytes]) -> None:
        with contextlib.suppress(PlasmaError):
            heads, body = await self._peers.ask(disk, DiskCall.GET, stripe)
            for name, checksum, length in heads:
                data, body = body[:length], body[length:]
                if disk.id in self._peers.local or piece_checksum(name, data) == checksum:
                    found[name] = data

    async def _rebuild(self, piece: bytes, coded: bool) -> Bytes:
        stripe = await self._search(piece[:-1], coded, own_first=False)
        return stripes.encode(stripe)[piece[-1]] if coded else stripe
