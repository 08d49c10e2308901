"""Looks at the store as it changes: for pages and for `plasma status --watch`."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final, Self

from plasmacloud.client import ClientError
from plasmacloud.operations.health.snapshot import (
    PREFIXES,
    Snapshot,
    SnapshotReader,
    StoreHealth,
    read_last,
    read_store_health,
)

if TYPE_CHECKING:
    from plasmacloud.client import Client, Mirror

_ASK_EVERY_S: Final = 1.0
"""How the members of the store are is not in its records."""
_LOOK_S: Final = 0.2


class Follower:
    """A copy of the records that is kept up to date. Made by `follow`."""

    def __init__(self, client: "Client", mirror: "Mirror", now_ns: Callable[[], int] = time.time_ns) -> None:
        self._client = client
        self._mirror = mirror
        self._now_ns = now_ns
        self._reader = SnapshotReader()
        self._store: StoreHealth | None = None
        self._asked_s = 0.0  # loop time of the last answer about it
        self._lost: dict[str, int] | None = None
        self._looked: tuple[int, StoreHealth | None] = (0, None)  # at what

    @property
    def age_s(self) -> float:
        """Since the store was last heard of. Without a majority it changes nothing: that its members say so is news."""
        if self._store is not None and not self._store.leader:
            return min(self._mirror.age_s, asyncio.get_running_loop().time() - self._asked_s)
        return self._mirror.age_s

    def look(self) -> Snapshot:
        """What is known now."""
        now_ns = self._now_ns()
        self._looked = self._mirror.revision, self._store
        found = self._reader.read(self._mirror.view, self._store, now_ns, self._lost)
        lost = [host.name for host in found.inventory.hosts.values() if host.lease is None]
        before, since_ns = (self._lost, now_ns) if self._lost is not None else ({}, 0)  # 0: before anybody looked
        self._lost = {name: before.get(name, since_ns) for name in lost}
        if self._lost == before:
            return found
        return self._reader.read(self._mirror.view, self._store, now_ns, self._lost)

    async def changed(self, timeout_s: float) -> bool:
        """Wait until there is something that the last `look` has not shown; False: not in this time."""
        revision, store = self._looked
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s
        while (left_s := until_s - loop.time()) > 0:
            if await self._mirror.changed(revision, timeout=min(left_s, _LOOK_S)) or self._store != store:
                return True
        return False

    async def ask(self) -> Self:
        """How the store is. When no member answers, what was known stays, and `age_s` tells."""
        with contextlib.suppress(ClientError):
            self._store = await read_store_health(self._client)
            self._asked_s = asyncio.get_running_loop().time()
        return self

    async def keep_asking(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(_ASK_EVERY_S)
            await self.ask()


@contextlib.asynccontextmanager
async def follow(client: "Client") -> AsyncIterator[Follower]:
    """Raises `ClientError` when there is no store to begin with."""
    async with client.mirror(PREFIXES) as mirror:
        follower = await Follower(client, mirror).ask()
        asking = asyncio.create_task(follower.keep_asking())
        try:
            yield follower
        finally:
            asking.cancel()
            await asyncio.wait([asking])


async def look_once(client: "Client") -> Snapshot:
    """Also without a majority: nothing has changed since it was lost, and any member tells. Raises `ClientError`."""
    store = await read_store_health(client)
    if store is not None and store.spare < 0:
        return await read_last(client, store)
    async with follow(client) as follower:
        return follower.look()
