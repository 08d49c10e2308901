"""Leader election in the store, compatible with `etcdctl elect` and etcd's client libraries. See `key_queue`.

A leader can never be sure that it still leads while it acts, because its process may have been paused. Writes are safe
only if their transaction includes the `Leadership.fence` comparison.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from plasmacloud.base.keys import Key, encode
from plasmacloud.client.errors import LeadershipLost
from plasmacloud.client.key_queue import KeyQueue, Turn
from plasmacloud.client.leases import Lease
from plasmacloud.client.ops import Compare, Txn, create_revision, mod_revision, put
from plasmacloud.client.types import KeyValue

if TYPE_CHECKING:
    from plasmacloud.client.client import Client


class Leader(NamedTuple):
    """The current leader of an election. ``token`` increases with each new leadership."""

    value: bytes
    token: int


class Leadership(Turn):
    """The handle that an elected leader holds. Created by `Election.lead`."""

    def __init__(self, client: "Client", lease: Lease, turn: Turn, value: bytes) -> None:
        super().__init__(lease, turn.key, turn.token, turn.won_at)
        self._client = client
        self._value = value
        self._fence_revision = turn.token

    @property
    def fence(self) -> Compare:
        """A transaction comparison that holds only while this leadership lasts."""
        return mod_revision(self.key) == self._fence_revision

    def resign(self, why: str = "resigned") -> None:
        """Stop leading. `lost` is set at once; the next candidate takes over when the ``async with`` block exits."""
        self._lease.give_up(why)

    async def change_fence(self) -> int:
        """Invalidate the current `fence` and return the revision at which the new one takes effect.

        Use this after a fenced write with an unknown outcome: that write was either executed before the returned
        revision or never will be. Raises `LeadershipLost` if the leader key is gone. Any other `ClientError` means that
        the store was unavailable; call the method again.
        """
        txn = Txn().when(create_revision(self.key) == self.token).then(put(self.key, self._value, ignore_lease=True))
        done = await self._client.txn(txn, timeout=self._lease.ttl_s / 2)
        if not done.succeeded:
            self.resign("the leader key no longer exists")
            raise LeadershipLost(f"leadership lost: the leader key {self.key!r} no longer exists")
        self._fence_revision = done.header.revision
        return self._fence_revision


class Election:
    """A named leader election. Created by `Client.election`."""

    def __init__(self, client: "Client", name: Key) -> None:
        self._client = client
        self._queue = KeyQueue(client, name)

    @asynccontextmanager
    async def lead(
        self, value: Key = b"", ttl_s: int = 3, *, renew_every_s: float | None = None
    ) -> AsyncIterator[Leadership]:
        """Wait to be elected, then lead until the ``async with`` block exits.

        ``value`` is published as the leader's value. Another candidate takes over if the lease is not renewed for
        ``ttl_s`` seconds. Raises `ClientError` if no lease could be granted. Cancellation leaves no key behind.
        """
        async with self._queue.turn(encode(value), ttl_s, renew_every_s=renew_every_s) as (lease, turn):
            yield Leadership(self._client, lease, turn, encode(value))

    async def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Return the current leader, or None if there is none."""
        return _leader(await self._queue.first(timeout=timeout))

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader and then every change of leader. None means that there is no leader."""
        async with self._client.mirror([self._queue.prefix]) as mirror:
            last: Leader | None = None
            first = True
            while True:
                seen = mirror.revision
                now = _leader(min(mirror.view.values(), key=lambda kv: kv.create_revision, default=None))
                if first or now != last:
                    yield now
                    last, first = now, False
                await mirror.changed(seen)


def _leader(kv: KeyValue | None) -> Leader | None:
    return None if kv is None else Leader(kv.value, kv.create_revision)
