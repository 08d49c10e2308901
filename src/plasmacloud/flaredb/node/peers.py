"""Connections to the other stores. Calls to the local store use the same interface."""

import asyncio
import contextlib
import functools
from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Mirror
from plasmacloud.flaredb.records import RegionMap, Tenant
from plasmacloud.rpc.bulk import BulkChannel, BulkFailed, BulkHandler, Bytes, Message

_PING_S: Final = 1.5


class StoreCall(IntEnum):
    """The RPC methods between stores.

    Each head is a MessagePack array. From PROPOSE to FILE, it starts with the ID of the target member.
    A refused SELECT has an empty head. Its body is the region's later descriptor, or empty if the limit was exceeded.
    """

    PING = 1
    RAFT = 2  # encoded messages; no answer
    PROPOSE = 3  # the body is a command -> the body is its result
    SELECT = 4  # a `Selection` -> keys or `SelectedKeys`; body: offsets, times, values
    CHECKPOINT = 5  # -> the member's last checkpoint
    FILE = 6  # name, offset -> the body is the next part
    RULES = 7  # a `RuleQuery`, for the placement leader -> the body is JSON
    CHANGES = 8  # member, log index -> the body is a `RegionChanges`
    EXTENT = 9  # member -> its `Extent`


class SelectedKeys(msgspec.Struct):
    """The head of the answer to SELECT if the result has native histograms."""

    keys: list[bytes]
    histograms: list[bytes]


class StoreLinks:
    """The channels to all other stores.

    A store's address is kept after its lease expires, so regions need ChainFire only to change, not to keep working.
    """

    answer: BulkHandler
    on_lost: Callable[[int], None]

    def __init__(self, own: int, mirror: Mirror, secret: bytes, tls: ClientTls | None) -> None:
        self.own = own
        self.mirror = mirror
        self._secret = secret
        self._tls = tls
        self._map = RegionMap(mirror.view)
        self._learned: dict[int, Tenant] = {}
        self._channels: dict[int, BulkChannel] = {}
        self._pings: dict[int, asyncio.Task[None]] = {}

    @property
    def map(self) -> RegionMap:
        """The most recently received region map."""
        if self._map.view is not self.mirror.view:
            self._map = RegionMap(self.mirror.view, self._learned.values())
        return self._map

    def learn(self, descriptor: Tenant) -> None:
        """Add a region's descriptor to the map, which then need not wait for the directory."""
        known = self._learned.get(descriptor.identity)
        if known is None or known.epoch < descriptor.epoch:
            self._learned = {key: each for key, each in self._learned.items() if key not in self._map.deleted}
            self._learned[descriptor.identity] = descriptor
            self._map = RegionMap(self.mirror.view, self._learned.values())

    async def call(self, store: int, method: StoreCall, head: Bytes, body: Bytes = b"", *, timeout_s: float) -> Message:
        """Call a method on a store, which may be the local one. Failures raise `PlasmaError`."""
        if store == self.own:
            return await self.answer(method, head, body)
        if store not in self._channels:
            raise BulkFailed(f"store {store} is offline")
        return await self._channels[store].call(method, head, body, timeout_s=timeout_s)

    def post(self, store: int, head: bytes) -> None:
        """Send Raft messages to a store without any delivery guarantee."""
        if store in self._channels:
            self._channels[store].post(StoreCall.RAFT, head)

    async def keep_connected(self) -> None:
        """Update the channels and send one heartbeat to each store, regardless of the number of groups."""
        for store in self.map.stores.values():
            known, address = self._channels.get(store.id), parse_address(store.peer)
            if store.id != self.own and (known is None or known.address != address):
                if known is not None:
                    known.close()
                self._channels[store.id] = BulkChannel(address, self._secret, self._tls)
                self._channels[store.id].on_lost = functools.partial(self.on_lost, store.id)
        for number, channel in self._channels.items():
            if number not in self._pings or self._pings[number].done():
                self._pings[number] = asyncio.create_task(_ping(channel))

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


async def _ping(channel: BulkChannel) -> None:
    with contextlib.suppress(BulkFailed):
        await channel.call(StoreCall.PING, b"", timeout_s=_PING_S)
