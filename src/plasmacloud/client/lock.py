"""A distributed lock, compatible with `etcdctl lock` and etcd's client libraries. See `key_queue`.

A holder can never be sure that it still holds the lock while it acts, because its process may have been paused. Include
`Turn.fence` in each writing transaction, or pass `Turn.token` to systems that can reject older tokens.
"""

from contextlib import AsyncExitStack
from types import TracebackType
from typing import TYPE_CHECKING

from plasmacloud.base.keys import Key, encode
from plasmacloud.client.key_queue import KeyQueue, Turn
from plasmacloud.client.types import KeyValue

if TYPE_CHECKING:
    from plasmacloud.client.client import Client


class Lock:
    """A lock that is held inside an ``async with`` block, which yields a `Turn`. Created by `Client.lock`."""

    def __init__(self, client: "Client", name: Key, ttl_s: int, value: Key, timeout: float | None) -> None:
        """Create the lock without acquiring it.

        The lock is released if its lease is not renewed for ``ttl_s`` seconds. ``value`` is published as the holder's
        value. Acquiring raises `LockHeld` after waiting ``timeout`` seconds for other holders; 0 means do not wait.
        """
        self._queue = KeyQueue(client, name)
        self._ttl_s = ttl_s
        self._value = encode(value)
        self._timeout_s = timeout
        self._held = AsyncExitStack()

    async def __aenter__(self) -> Turn:
        turn = self._queue.turn(self._value, self._ttl_s, timeout_s=self._timeout_s)
        _, held = await self._held.enter_async_context(turn)
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._held.aclose()

    async def holder(self, *, timeout: float | None = None) -> KeyValue | None:
        """Return the current holder's key-value pair, or None if the lock is free."""
        return await self._queue.first(timeout=timeout)
