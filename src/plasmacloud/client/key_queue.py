"""A queue of keys: etcd's recipe for locks and elections, compatible with `etcdctl` and etcd's client libraries.

Each participant creates the key ``NAME/LEASE`` (the lease ID in hexadecimal) under a lease that it keeps alive. The
oldest key holds the turn; the others wait until all keys created before their own are gone. A turn therefore ends with
its lease, and creation revisions increase from one turn to the next.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar

from plasmacloud.base.keys import Key, encode
from plasmacloud.base.logging import get_logger
from plasmacloud.client.errors import ClientError, Compacted, LeaseNotFound, LockHeld, RequestRefused
from plasmacloud.client.leases import Lease
from plasmacloud.client.ops import Compare, Order, SortBy, Txn, create_revision, get, missing, put
from plasmacloud.client.types import EventKind, KeyValue, RangeResult, TxnResult

if TYPE_CHECKING:
    from plasmacloud.client.client import Client

_PAUSE_S: Final = 0.1
_POLL_S: Final = 1.0

T = TypeVar("T")

log = get_logger("client")


class Turn:
    """The handle of a lock holder or election leader, whose key is first in the queue."""

    def __init__(self, lease: Lease, key: bytes, token: int, revision: int) -> None:
        self.key = key
        self.token = token
        """The fencing token: the revision that created the key. It increases from one holder to the next."""
        self.won_at = revision
        """The store revision at which this turn began. No earlier holder's fenced write can succeed after it."""
        self.lost = lease.lost
        """An event that is set once the turn is known to have ended."""
        self._lease = lease

    @property
    def fence(self) -> Compare:
        """A transaction comparison that holds only while this turn lasts."""
        return create_revision(self.key) == self.token

    @property
    def lost_because(self) -> str:
        """The reason why the turn ended before its block exited, or an empty string."""
        return self._lease.lost_because

    def valid_until(self) -> float:
        """Return the `boottime_s` time until which no other client can take the turn."""
        return self._lease.valid_until()

    async def during(self, work: Coroutine[Any, Any, T]) -> T | None:
        """Run ``work`` and return its result. If the turn is lost first, cancel it and return None."""
        return await self._lease.during(work)


class KeyQueue:
    """A named queue of lock or election participants."""

    def __init__(self, client: "Client", name: Key) -> None:
        self.prefix = encode(name) + b"/"
        self.name = encode(name).decode(errors="backslashreplace")
        self._client = client

    @asynccontextmanager
    async def turn(
        self, value: bytes, ttl_s: int, *, renew_every_s: float | None = None, timeout_s: float | None = None
    ) -> AsyncIterator[tuple[Lease, Turn]]:
        """Wait until this client is first in the queue, and hold the turn until the block exits.

        Raises `LockHeld` after waiting ``timeout_s`` seconds for other holders, and `ClientError` if no lease could be
        granted. Cancellation leaves no key behind.
        """
        loop = asyncio.get_running_loop()
        until = None if timeout_s is None else loop.time() + timeout_s
        while True:
            async with self._client.lease(ttl_s, renew_every_s=renew_every_s) as lease:
                try:
                    turn = await lease.during(self._wait(lease, value, until))
                except LeaseNotFound:
                    turn = None
                if turn is None:
                    continue  # the queue position was lost with the lease: enqueue again
                watching = loop.create_task(self._watch_own_key(turn.key, lease))
                try:
                    yield lease, turn
                    return
                finally:
                    watching.cancel()

    async def _wait(self, lease: Lease, value: bytes, until: float | None) -> Turn | None:
        """Enqueue and wait until no key precedes ours. Return None if our key was deleted."""
        key = self.prefix + f"{lease.id:x}".encode()
        enter = Txn().when(missing(key)).then(put(key, value, lease=lease.id), get(key)).otherwise(get(key))
        entered = await self._txn_with_retries(enter, lease)
        mine = _found(entered, -1)
        while mine is not None:
            before = get(
                self.prefix,
                prefix=True,
                max_create_revision=mine.create_revision - 1,
                sort_by=SortBy.CREATE,
                order=Order.DESCEND,
                limit=1,
            )
            seen = await self._txn_with_retries(Txn().then(get(key), before), lease)
            mine, predecessor = _found(seen, 0), _found(seen, 1)
            if mine is not None and predecessor is None:
                return Turn(lease, key, mine.create_revision, seen.header.revision)
            if predecessor is not None:
                try:
                    async with asyncio.timeout_at(until):
                        await self._until_gone(predecessor.key)
                except TimeoutError:
                    raise self._still_held(await self.first()) from None
        lease.give_up("its lock or election key was deleted")
        return None

    async def first(self, *, timeout: float | None = None) -> KeyValue | None:
        """Return the key of the current holder, if any."""
        answer = await self._client.get(
            self.prefix, prefix=True, sort_by=SortBy.CREATE, order=Order.ASCEND, limit=1, timeout=timeout
        )
        return answer.first

    def _still_held(self, holder: KeyValue | None) -> LockHeld:
        said = "" if holder is None or not holder.value else f" by {holder.value.decode(errors='backslashreplace')}"
        lease = "" if holder is None else f" (lease {holder.lease:x})"
        return LockHeld(f"the lock {self.name!r} is held{said or ' by another client'}{lease}")

    async def _txn_with_retries(self, txn: Txn, lease: Lease) -> TxnResult:
        """Retry a transaction until the store responds. It may be executed more than once."""
        while True:
            try:
                return await self._client.txn(txn, timeout=lease.ttl_s / 2)
            except RequestRefused:
                raise
            except ClientError as error:
                log.debug("lock or election request failed; retrying", queue=self.name, problem=str(error))
                await asyncio.sleep(_PAUSE_S)

    async def _watch_own_key(self, key: bytes, lease: Lease) -> None:
        try:
            await self._until_gone(key)
        except Exception as error:  # noqa: BLE001 - the holder would not notice a deletion of its key
            lease.give_up(f"its lock or election key cannot be read: {error}")
        else:
            lease.give_up("its lock or election key was deleted")

    async def _until_gone(self, key: bytes) -> None:
        """Wait until ``key`` does not exist. Keys are never recreated, because their names contain the lease ID."""
        while True:
            try:
                answer = await self._client.get(key)
                if not answer.kvs:
                    return
                if await self._sees_deletion(answer):
                    return
            except RequestRefused:
                raise
            except ClientError as error:
                log.debug("lock or election request failed; retrying", queue=self.name, problem=str(error))
                await asyncio.sleep(_PAUSE_S)

    async def _sees_deletion(self, read: RangeResult) -> bool:
        """Watch the key that was just read. Return False if the caller has to read it again."""
        try:
            async with self._client.watch(read.kvs[0].key, start_revision=read.header.revision) as watch:
                watch.continue_from(read.header.revision, read.first)
                async for batch in watch:
                    if any(event.kind is EventKind.DELETE for event in batch.events):
                        return True
        except Compacted:
            pass
        except RequestRefused as error:  # for example, by a member that has too many watches
            log.debug("cannot watch a lock or election key; polling", queue=self.name, problem=str(error))
            await asyncio.sleep(_POLL_S)
        return False


def _found(answer: TxnResult, at: int) -> KeyValue | None:
    """Return the key read by the transaction's operation at index ``at``."""
    response = answer.responses[at]
    assert isinstance(response, RangeResult)
    return response.first
