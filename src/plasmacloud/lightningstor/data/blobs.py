"""Writes blobs to enough machines, and reads them from whichever have them."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data import stripes
from plasmacloud.lightningstor.data.peers import DiskCall, DiskPeers
from plasmacloud.lightningstor.data.stripes import DATA_SHARDS, SHARDS, STRIPE_BYTES, piece_checksum, stripe_name
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.layout import one_of_each_server
from plasmacloud.lightningstor.records import Blob, ObjectDisk
from plasmacloud.rpc.bulk import Bytes
from plasmacloud.s3.client import cut

_HEDGE_S: Final = 0.25
"""After so long one more disk is asked."""
_DEADLINE_S: Final = 40.0


class Blobs:
    """Raises `S3Error`. ``short_writes``: stripes that were acknowledged and have not got all their pieces."""

    def __init__(self, peers: DiskPeers, copies: int) -> None:
        self.short_writes = 0
        self.copies = copies
        self._peers = peers
        self._writing: set[asyncio.Task[str]] = set()
        peers.rebuild = self._rebuild

    def new_id(self) -> bytes:
        """For `write`."""
        return os.urandom(12) + records.decode_epoch(self._peers.layout.view[records.EPOCH].value).number.to_bytes(4)

    def has_machines(self) -> bool:
        """Whether as many are there as a write needs."""
        return len(self._peers.layout.servers) > self.copies // 2

    async def write(self, blob_id: bytes, data: AsyncIterator[Bytes]) -> Blob:
        """Returns when it survives the loss of any machine: a majority of its copies, or five shards, are on disk."""
        size, coded = 0, False
        durable: asyncio.Future[S3Error | None] | None = None
        async for stripe in cut(data, STRIPE_BYTES):
            if durable is not None:
                await _wait(durable)
            elif len(stripe) >= stripes.CODED_FROM_BYTES and self.copies == 3:
                coded = len(one_of_each_server(self._peers.layout.writable(blob_id))) >= SHARDS
            durable = self._write_stripe(stripe_name(blob_id, size // STRIPE_BYTES), stripe, coded)
            size += len(stripe)
        if durable is not None:
            await _wait(durable)
        return Blob(blob_id, size, coded)

    async def read(self, blobs: Iterable[Blob], start: int, end: int) -> AsyncGenerator[Bytes, None]:
        """These bytes of all of them, one behind the other."""
        for blob in blobs:
            for number in range(max(0, start) // STRIPE_BYTES, -(-min(end, blob.size) // STRIPE_BYTES)):
                if start < blob.size:
                    stripe = await self._read_stripe(stripe_name(blob.id, number), blob.coded)
                    at = number * STRIPE_BYTES
                    yield memoryview(stripe)[max(0, start - at) : end - at]
            start, end = start - blob.size, end - blob.size

    async def close(self) -> None:
        """The last copies get a moment."""
        if self._writing:
            await asyncio.wait(self._writing, timeout=1.0)
        await cancel_all(*self._writing)

    def _write_stripe(self, name: bytes, stripe: bytes, coded: bool) -> asyncio.Future[S3Error | None]:
        """Done when enough pieces are on disk; the others are still written."""
        if coded:
            pieces = [(name + bytes([shard]), data) for shard, data in enumerate(stripes.encode(stripe))]
        else:
            pieces = [(name + b"\0", stripe)] * self.copies
        needed = DATA_SHARDS + 1 if coded else self.copies // 2 + 1
        layout = self._peers.layout
        untried, taken, outcomes = layout.writable(name), set[str](), list[str]()
        durable: asyncio.Future[S3Error | None] = asyncio.get_running_loop().create_future()

        def count(task: asyncio.Task[str]) -> None:
            self._writing.discard(task)
            outcomes.append("the server stops" if task.cancelled() else task.result())
            written = outcomes.count("")
            if len(outcomes) == len(pieces) and needed <= written < len(pieces):
                self.short_writes += 1
            if durable.done():
                return
            if written == needed:
                durable.set_result(None)
            elif len(outcomes) - written > len(pieces) - needed:
                code = "ServiceUnavailable" if all(layout.free_bytes.values()) else "InsufficientStorage"
                durable.set_result(S3Error(code, f"fewer than {needed} machines have taken it: {outcomes[-1]}"))

        checksums = {piece: piece_checksum(piece, data) for piece, data in dict(pieces).items()}
        for piece, data in pieces:
            task = asyncio.create_task(self._write_piece(piece, checksums[piece], data, untried, taken))
            self._writing.add(task)
            task.add_done_callback(count)
        return durable

    async def _write_piece(
        self, name: bytes, checksum: int, data: bytes, untried: list[ObjectDisk], taken: set[str]
    ) -> str:
        """To the first disk that takes it, on a server that has no other piece. Returns what went wrong."""
        problem = "no other one is there and has room"
        while (disk := next((each for each in untried if each.server not in taken), None)) is not None:
            untried.remove(disk)
            taken.add(disk.server)
            try:
                await self._peers.ask(disk, DiskCall.PUT, name, checksum, body=data)
            except PlasmaError as error:
                problem = str(error)
                taken.remove(disk.server)
            else:
                return ""
        return problem

    async def _read_stripe(self, name: bytes, coded: bool) -> Bytes:
        holders = self._likely_holders(name, coded, own_first=True)
        own = self._peers.local.get(holders[0].id) if holders and not coded else None
        if own is not None and (copy := await own.get_quickly(name + b"\0", _HEDGE_S)) is not None:
            return copy
        return await self._search(name, coded, own_first=True)

    async def _search(self, name: bytes, coded: bool, *, own_first: bool) -> Bytes:
        needed, found = DATA_SHARDS if coded else 1, dict[bytes, Bytes]()
        for _ in range(2):  # a piece may move from a disk not yet asked to one that has been
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_DEADLINE_S / 2):
                    await self._collect(name, self._likely_holders(name, coded, own_first=own_first), needed, found)
            if len(found) >= needed:
                return stripes.decode(found.values()) if coded else found[name + b"\0"]
        raise S3Error("ServiceUnavailable", "too many disks that have this object are away or damaged")

    def _likely_holders(self, name: bytes, coded: bool, *, own_first: bool) -> list[ObjectDisk]:
        """All disks that are there: first those that should have a piece."""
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


async def _wait(durable: asyncio.Future[S3Error | None]) -> None:
    try:
        async with asyncio.timeout(_DEADLINE_S):
            error = await durable
    except TimeoutError:
        error = S3Error("ServiceUnavailable", "the disks have not taken it in time")
    if error is not None:
        raise error
