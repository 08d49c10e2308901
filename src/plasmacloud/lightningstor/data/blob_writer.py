"""Splits an incoming blob into stripes. One stripe is written to the disks while the next one fills."""

import asyncio
from typing import Final

from plasmacloud.lightningstor.data.blob_ids import IdRuns, random_id
from plasmacloud.lightningstor.data.stripe_writer import StripeWriter
from plasmacloud.lightningstor.data.stripes import CODED_FROM_BYTES, DATA_SHARDS, SHARDS, STRIPE_BYTES, stripe_name
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.layout import DiskLayout, one_of_each_server
from plasmacloud.lightningstor.records import Blob
from plasmacloud.rpc.bulk import Bytes

_MOST_HELD: Final = 1024
"""More buffered pieces than this are joined, which bounds the overhead of tiny writes."""


class BlobWriter:
    """Writes one blob. Its ``id`` may change until the first stripe is written. Raises `S3Error`."""

    def __init__(self, stripes: StripeWriter, runs: IdRuns, layout: DiskLayout) -> None:
        self.id = random_id(layout.epoch)
        self._runs = runs
        self._stripes = stripes
        self._layout = layout
        self._held: list[Bytes] = []
        self._held_bytes = self._written_bytes = 0
        self._coded = False
        self._durable: asyncio.Future[S3Error | None] | None = None

    @property
    def is_small(self) -> bool:
        """Whether the blob is so far small enough to benefit from batching with others."""
        return self._written_bytes + self._held_bytes < CODED_FROM_BYTES

    def add(self, piece: Bytes) -> bool:
        """Buffer a piece, and return whether `write_stripes` should be called."""
        self._held.append(piece)
        self._held_bytes += len(piece)
        if len(self._held) > _MOST_HELD:
            self._held = [b"".join(self._held)]
        return self._held_bytes >= STRIPE_BYTES

    async def write_stripes(self) -> None:
        """Write all full stripes."""
        while self._held_bytes >= STRIPE_BYTES:
            last = memoryview(self._held.pop())
            self._held_bytes -= STRIPE_BYTES
            cut = len(last) - self._held_bytes
            parts, self._held = [*self._held, last[:cut]], [last[cut:]]
            await self._write(parts, STRIPE_BYTES)

    async def finish(self) -> Blob:
        """Write the rest, and return once a majority of copies or five shards are on disk.

        The blob then survives the loss of any one machine, and of any one zone if another zone is reachable.
        """
        if self._held_bytes:
            await self._write(self._held, self._held_bytes)
        if self._durable is not None and (error := await self._durable):
            raise error
        return Blob(self.id, self._written_bytes, self._coded)

    async def _write(self, parts: list[Bytes], length: int) -> None:
        """Wait for the previous stripe, then start writing this one. Clears ``parts``."""
        if self._durable is not None:
            if error := await self._durable:
                raise error
        elif length < CODED_FROM_BYTES:
            self.id = self._runs.join(self.id, length, alone=not self._stripes.is_busy)
        elif self._stripes.copies == 3:
            zones = [disk.zone for disk in one_of_each_server(self._layout.writable(self.id))[:SHARDS]]
            self._coded = len(zones) == SHARDS and not self._layout.depends_on_a_zone(zones, DATA_SHARDS)
        name = stripe_name(self.id, self._written_bytes // STRIPE_BYTES)
        self._durable = self._stripes.write(name, parts, coded=self._coded)
        parts.clear()
        self._written_bytes += length
