"""Key queues, from which etcd builds locks and elections.

A client that wants a lock puts the key ``NAME/LEASE`` (the lease ID in hexadecimal) with its lease. The oldest key
holds the lock; every other client waits until the key before its own is deleted, or its own is. This is the recipe of
etcd's client libraries (``client/v3/concurrency``), so their users share a queue with callers of these services.

Only entering the queue needs the leader. Waiting is local to the member that was called: every member sees the
deletions in the same order, so a wait survives leader changes.

A call that is abandoned removes its key, possibly much later: its member may have been frozen, while the client has
asked another member with the same lease and now holds the lock. Two rules keep the lock with its holder:

- A call that finds its key already there puts it again before it returns, which changes the key's mod revision.
- An abandoned call removes the key only if nobody has put it since. If the call did not create the key, an earlier call
  may hold the lock, so it also leaves the key alone if that is first in the queue.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from google.protobuf.message import Message

from plasmacloud.base.keys import prefix_end
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.services.local_watch import LocalWatches
from plasmacloud.chainfire.services.queue_order import QueueOrder
from plasmacloud.rpc.gateway.local_call import call_locally
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.kv_pb2 import KeyValue
from plasmacloud.rpc.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)
from plasmacloud.rpc.server.routes import HasMetadata
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode

GRANTED_TTL_S = 60
"""The TTL of the lease granted to a caller that supplies none. That lease is never renewed."""

_REMEMBERED = 1024  # keys for which a repeated call by their holder needs no write
_KV, _LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/Lease"
_RETRYABLE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED, StatusCode.DEADLINE_EXCEEDED})

M = TypeVar("M", bound=Message)


def as_etcd_error(error: RpcError) -> RpcError:
    """Convert an error to the code UNKNOWN, as etcd does in these services. Retryable errors keep their code."""
    if error.code in _RETRYABLE:
        return error
    return RpcError(StatusCode.UNKNOWN, error.message)


class QueueEntry(msgspec.Struct):
    """A caller's key in a queue."""

    prefix: bytes
    key: bytes
    lease: int
    value: bytes
    created: int
    """The revision that created the key."""
    written: int
    """The revision at which this caller last put the key, or 0 if it has not."""
    header: ResponseHeader
    """The header of the reply to entering the queue."""
    first_since: int = 0
    """The revision at which the key became first, if it had to wait."""


class Caller:
    """A proxy that calls this member's own services with a client's credentials."""

    def __init__(self, table: ServiceTable, call: HasMetadata) -> None:
        self._table = table
        self._metadata = call.metadata
        self._client_name = call.client_name

    async def ask(self, path: str, request: Message, reply: type[M], *, local: bool = False) -> M:
        """Make one call. With ``local``, it reads this member's applied state even if there is no leader."""
        metadata = [(name, value) for name, value in self._metadata if not (local and name == "hasleader")]
        body = await call_locally(
            self._table,
            path,
            request.SerializeToString(),
            metadata=metadata,
            client_name=self._client_name,
            shed=not local,
        )
        return reply.FromString(body)

    async def txn(
        self,
        success: Sequence[RequestOp],
        failure: Sequence[RequestOp] = (),
        *,
        when: Sequence[Compare] = (),
        local: bool = False,
    ) -> TxnResponse:
        """Run one transaction."""
        request = TxnRequest(compare=when, success=success, failure=failure)
        return await self.ask(f"{_KV}Txn", request, TxnResponse, local=local)

    async def grant(self) -> int:
        """Grant a lease and return its ID."""
        request = rpc_pb2.LeaseGrantRequest(TTL=GRANTED_TTL_S)
        return (await self.ask(f"{_LEASE}Grant", request, rpc_pb2.LeaseGrantResponse)).ID

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, deleting its keys."""
        await self.ask(f"{_LEASE}Revoke", rpc_pb2.LeaseRevokeRequest(ID=lease), rpc_pb2.LeaseRevokeResponse)

    async def first(
        self, prefix: bytes, *, revision: int = 0, local: bool = False
    ) -> tuple[ResponseHeader, KeyValue | None]:
        """Return the oldest key of a queue."""
        request = RangeRequest(
            key=prefix,
            range_end=prefix_end(prefix),
            limit=1,
            sort_target=RangeRequest.CREATE,
            revision=revision,
            serializable=local,
        )
        found = await self.ask(f"{_KV}Range", request, rpc_pb2.RangeResponse, local=local)
        return found.header, found.kvs[0] if found.kvs else None

    async def first_then(self, prefix: bytes, revision: int) -> tuple[ResponseHeader, KeyValue | None]:
        """Return the oldest key at a locally applied revision, or at the current one if that is compacted."""
        try:
            header, found = await self.first(prefix, revision=revision, local=True)
        except RpcError as error:
            if error.code is not StatusCode.OUT_OF_RANGE:
                raise
            return await self.first(prefix, local=True)
        header.revision = revision or header.revision
        return header, found

    async def check_may_read(self, key: bytes) -> None:
        """Raise `RpcError` unless the caller may currently read the key."""
        request = RangeRequest(key=key, count_only=True, serializable=True)
        await self.ask(f"{_KV}Range", request, rpc_pb2.RangeResponse, local=True)


class KeyQueues:
    """The lock and election queues that one member serves."""

    def __init__(self, table: ServiceTable, store: MvccStore, watches: LocalWatches) -> None:
        """Create the queues. ``table`` holds the member's services."""
        self.watches = watches
        self._store = store
        self._turns: dict[bytes, QueueOrder] = {}  # by the prefix of the queue
        self._table = table
        self._leaving: set[asyncio.Task[None]] = set()
        self._won: dict[tuple[bytes, int], None] = {}  # keys, with their create revisions, that were reported as first

    def caller(self, call: HasMetadata) -> Caller:
        """Return a proxy with the credentials of this call."""
        return Caller(self._table, call)

    async def wait_for_turn(self, caller: Caller, name: bytes, lease: int, value: bytes | None) -> QueueEntry | None:
        """Enter the queue and wait until the caller's key is first. Return None if the key or its lease is gone.

        An existing key of this lease keeps its position, and a ``value`` of None keeps its value. A caller that cancels
        leaves the queue at once. A caller that loses this member keeps its position for as long as its lease lives, and
        can continue waiting at another member.
        """
        entering = asyncio.get_running_loop().create_task(self._enter(caller, name, lease, value))
        try:
            place = await asyncio.shield(entering)
            return place if await self._until_first(place) else None
        except asyncio.CancelledError:
            self._in_background(self._leave(caller, entering, granted=not lease))
            raise
        except RpcError as error:
            if not entering.exception() and not (lease and error.code is StatusCode.UNAVAILABLE):
                self._in_background(self._leave(caller, entering, granted=not lease))
            raise

    async def _enter(self, caller: Caller, name: bytes, lease: int, value: bytes | None) -> QueueEntry:
        prefix, granted = name + b"/", 0
        if not lease:
            lease = granted = await caller.grant()
        key = prefix + f"{lease:x}".encode()
        put = RequestOp(request_put=PutRequest(key=key, value=value or b"", lease=lease))
        # As in etcd, entering the queue requires read permission on it.
        look = RequestOp(request_range=RangeRequest(key=prefix, range_end=prefix_end(prefix), limit=1, keys_only=True))
        while True:
            try:
                entered = await caller.txn([put, look], [read(key), look], when=[created_in(key, 0)])
            except RpcError:
                if granted:
                    self._in_background(caller.revoke(granted))
                raise
            revision = entered.header.revision
            if entered.succeeded:
                return QueueEntry(prefix, key, lease, value or b"", revision, revision, entered.header)
            there = entered.responses[0].response_range.kvs[0]
            place = QueueEntry(
                prefix, key, lease, there.value if value is None else value, there.create_revision, 0, entered.header
            )
            # No abandoned call can remove a key that has been reported as first.
            if (place.value == there.value and (key, place.created) in self._won) or await self._write(caller, place):
                return place

    async def _write(self, caller: Caller, place: QueueEntry) -> bool:
        """Put the key again, so that no earlier call can remove it. Return False if it is already gone."""
        put = RequestOp(request_put=PutRequest(key=place.key, value=place.value, lease=place.lease))
        written = await caller.txn([put], when=[created_in(place.key, place.created)])
        place.written = written.header.revision if written.succeeded else 0
        return written.succeeded

    async def _until_first(self, place: QueueEntry) -> bool:
        turns = self._turns.get(place.prefix)
        if turns is None:
            turns = self._turns[place.prefix] = QueueOrder(self._store, self.watches, place.prefix)
        try:
            since = await turns.wait(place.key, place.created)
        finally:
            if turns.is_idle:
                self._turns.pop(place.prefix, None)
        if since is None:
            return False
        place.first_since = since
        self._won[place.key, place.created] = None
        if len(self._won) > _REMEMBERED:
            del self._won[next(iter(self._won))]
        return True

    async def _leave(self, caller: Caller, entering: "asyncio.Task[QueueEntry]", *, granted: bool) -> None:
        """Remove the key that an abandoned call has put, unless its lease may hold the lock through another call."""
        with suppress(RpcError):  # then the key ends with its lease
            place = await entering
            if granted:
                await caller.revoke(place.lease)
            elif place.written:
                await self._remove(caller, place)

    async def _remove(self, caller: Caller, place: QueueEntry) -> None:
        unchanged = Compare(key=place.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=place.written)
        removal = delete(place.key)
        if place.written != place.created:
            is_first = Compare(
                key=place.prefix,
                range_end=prefix_end(place.prefix),
                target=Compare.CREATE,
                result=Compare.GREATER,
                create_revision=place.created - 1,
            )
            removal = RequestOp(request_txn=TxnRequest(compare=[is_first], failure=[removal]))
        await caller.txn([removal], when=[unchanged])

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)


def created_in(key: bytes, revision: int) -> Compare:
    """Return a comparison that the key was created at this revision; 0 means that it does not exist."""
    return Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=revision)


def read(key: bytes) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key))


def delete(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))
