"""Garbage collection of deleted blobs, after a grace period for reads in progress."""

import asyncio
import contextlib
import os
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.client import Client, Txn, delete, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.peers import DiskCall, DiskPeers
from plasmacloud.lightningstor.records import (
    BLOBS,
    EPOCH,
    MANIFESTS,
    MISSED,
    TRASH,
    BlobEpoch,
    ObjectDisk,
    Trash,
    now_ms,
    pack,
)

_EPOCH_MS: Final = 12 * 3_600_000
"""The length of an epoch, and so the time allowed for an upload. A clock jump fails uploads but loses no data."""
_PAGE: Final = 100
_MOST_MISSED: Final = 20_000


async def empty_trash(client: Client, peers: DiskPeers, after_s: float) -> None:
    """Delete blobs that have been in the trash for ``after_s`` seconds.

    Any server may interrupt or repeat this. A disk that misses a deletion is told when it is back.
    """
    await _repeat_missed(client, peers)
    end = TRASH + max(0, now_ms() - int(after_s * 1000)).to_bytes(8)
    while found := (await client.get(TRASH, range_end=end, limit=_PAGE)).kvs:
        trash = [msgspec.msgpack.decode(kv.value, type=Trash) for kv in found]
        await _remove(client, peers, [blob for each in trash for blob in each.blobs])
        for key in (MANIFESTS + name.encode() for each in trash for name in each.manifests):
            for kv in await client.get(key):
                await _remove(client, peers, [part.blob.id for part in records.decode_manifest(kv.value)])
            await client.delete(key)
        await client.txn(Txn().then(*(delete(kv.key) for kv in found)))


async def advance_epoch(client: Client) -> None:
    """Start the next blob epoch if the current one is old enough."""
    for kv in await client.get(EPOCH):
        epoch = records.decode_epoch(kv.value)
        if abs(now_ms() - epoch.since_ms) > _EPOCH_MS:
            following = rewrite(kv, BlobEpoch(epoch.number + 1, now_ms()))
            await client.txn(Txn().when(mod_revision(EPOCH) == kv.mod_revision).then(put(EPOCH, following)))


async def _repeat_missed(client: Client, peers: DiskPeers) -> None:
    start, end = MISSED, prefix_end(MISSED)
    while (first := (await client.get(start, range_end=end, limit=1)).first) is not None:
        prefix, layout = first.key.rpartition(b"/")[0] + b"/", peers.layout
        disk, start = layout.disks.get(prefix[len(MISSED) : -1].decode()), prefix_end(prefix)
        if disk is None:
            await client.delete(prefix, prefix=True)
        elif disk.id in layout.free_bytes:
            with contextlib.suppress(PlasmaError):
                async for kv in client.scan(prefix, prefix=True, page=_PAGE):
                    blobs = msgspec.msgpack.decode(kv.value)
                    used = (await client.get_each(BLOBS + blob for blob in blobs)).keys  # a rebuild may have kept some
                    await peers.ask(disk, DiskCall.REMOVE, [blob for blob in blobs if BLOBS + blob not in used], None)
                    await client.delete(kv.key)


async def _remove(client: Client, peers: DiskPeers, blobs: list[bytes]) -> None:
    async def tell(disk: ObjectDisk, some: list[bytes]) -> None:
        try:
            await peers.ask(disk, DiskCall.REMOVE, some, None)
        except PlasmaError:
            with contextlib.suppress(PlasmaError):  # otherwise the healer finds them as orphans
                if (await client.get(MISSED, prefix=True, count_only=True)).count < _MOST_MISSED:
                    await client.put(MISSED + f"{disk.id}/".encode() + os.urandom(8).hex().encode(), pack(some))

    for at in range(0, len(blobs), _PAGE):
        some = blobs[at : at + _PAGE]
        await client.txn(Txn().then(*(delete(BLOBS + blob) for blob in some)))
        await asyncio.gather(*(tell(disk, some) for disk in peers.layout.disks.values()))
