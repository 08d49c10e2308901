"""Queues of keys: what etcd makes locks and elections of.

Whoever wants a lock puts the key ``NAME/LEASE`` (the lease's id in hexadecimal) under its lease. The key that was
created first has it; each of the others waits until the key before its own is deleted, or its own is. This is the
recipe of etcd's client libraries (``client/v3/concurrency``), so those who follow it and those who ask the services
stand in one queue.

Only entering the queue takes the leader. Waiting is a matter of the member that was asked: the deletions come to every
member, in the same order, so the wait outlives any change of the leader.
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
from plasmacloud.chainfire.services.queue_order import QueueTurns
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
"""Of the lease that a caller gets who brings none. Nobody renews it."""

_KV, _LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/Lease"
_SAYS_WHAT_TO_DO = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED, StatusCode.DEADLINE_EXCEEDED})

M = TypeVar("M", bound=Message)


def in_etcds_code(error: RpcError) -> RpcError:
    """etcd answers whatever these services refuse with the code UNKNOWN. What may be repeated keeps its own."""
    if error.code in _SAYS_WHAT_TO_DO:
        return error
    return RpcError(StatusCode.UNKNOWN, error.message)


class Place(msgspec.Struct):
    """Somebody's key in a queue."""

    prefix: bytes
    key: bytes
    lease: int
    value: bytes
    created: int
    """The revision that created the key."""
    written: int
    """The revision in which this caller has put it last; 0: it was there before."""
    header: ResponseHeader
    """Of the answer to its entering."""
    first_since: int = 0
    """The revision that made it the first, if it had to wait for that."""


class Caller:
    """Asks this member's own services in the name of a client: with the same rights."""

    def __init__(self, table: ServiceTable, call: HasMetadata) -> None:
        self._table = table
        self._metadata = call.metadata
        self._client_name = call.client_name

    async def ask(self, path: str, request: Message, reply: type[M], *, local: bool = False) -> M:
        """One call. ``local``: it is about what this member has applied, whether or not there is a leader."""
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
        """One transaction."""
        request = TxnRequest(compare=when, success=success, failure=failure)
        return await self.ask(f"{_KV}Txn", request, TxnResponse, local=local)

    async def grant(self) -> int:
        """A new lease."""
        request = rpc_pb2.LeaseGrantRequest(TTL=GRANTED_TTL_S)
        return (await self.ask(f"{_LEASE}Grant", request, rpc_pb2.LeaseGrantResponse)).ID

    async def revoke(self, lease: int) -> None:
        """The end of a lease and of its keys."""
        await self.ask(f"{_LEASE}Revoke", rpc_pb2.LeaseRevokeRequest(ID=lease), rpc_pb2.LeaseRevokeResponse)

    async def first(
        self, prefix: bytes, *, revision: int = 0, local: bool = False
    ) -> tuple[ResponseHeader, KeyValue | None]:
        """The key of a queue that was created first."""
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
        """The same as of a revision that this member has applied; as of now if that is compacted away."""
        try:
            header, found = await self.first(prefix, revision=revision, local=True)
        except RpcError as error:
            if error.code is not StatusCode.OUT_OF_RANGE:
                raise
            return await self.first(prefix, local=True)
        header.revision = revision or header.revision
        return header, found

    async def check_may_read(self, key: bytes) -> None:
        """Raises `RpcError` when the caller may not read this key, or not any more."""
        request = RangeRequest(key=key, count_only=True, serializable=True)
        await self.ask(f"{_KV}Range", request, rpc_pb2.RangeResponse, local=True)


class KeyQueues:
    """All queues, as one member serves them."""

    def __init__(self, table: ServiceTable, store: MvccStore, watches: LocalWatches) -> None:
        """``table``: the member's services."""
        self.watches = watches
        self._store = store
        self._turns: dict[bytes, QueueTurns] = {}  # by the prefix of the queue
        self._table = table
        self._leaving: set[asyncio.Task[None]] = set()

    def caller(self, call: HasMetadata) -> Caller:
        """For this call."""
        return Caller(self._table, call)

    async def wait_for_turn(self, caller: Caller, name: bytes, lease: int, value: bytes | None) -> Place | None:
        """Stand in the queue until no key is before ours. None: our key was deleted, or its lease has ended.

        A key that this lease has there already keeps its place; ``value`` None leaves it as it is. A caller that waits
        no longer is out of the queue at once. One that loses this member keeps its place as long as its lease lives,
        and can go on waiting at another member.
        """
        entering = asyncio.get_running_loop().create_task(self._enter(caller, name, lease, value))
        try:
            place = await asyncio.shield(entering)
            return place if await self._until_first(caller, place) else None
        except asyncio.CancelledError:
            self._in_background(self._leave(caller, entering, granted=not lease))
            raise
        except RpcError as error:
            if not entering.exception() and not (lease and error.code is StatusCode.UNAVAILABLE):
                self._in_background(self._leave(caller, entering, granted=not lease))
            raise

    async def _enter(self, caller: Caller, name: bytes, lease: int, value: bytes | None) -> Place:
        prefix, granted = name + b"/", 0
        if not lease:
            lease = granted = await caller.grant()
        key = prefix + f"{lease:x}".encode()
        put = RequestOp(request_put=PutRequest(key=key, value=value or b"", lease=lease))
        # As in etcd, who may not read the queue may not stand in it either.
        look = RequestOp(request_range=RangeRequest(key=prefix, range_end=prefix_end(prefix), limit=1, keys_only=True))
        try:
            entered = await caller.txn([put, look], [read(key), look], when=[created_in(key, 0)])
        except RpcError:
            if granted:
                self._in_background(caller.revoke(granted))
            raise
        revision = entered.header.revision
        if entered.succeeded:
            return Place(prefix, key, lease, value or b"", revision, revision, entered.header)
        there = entered.responses[0].response_range.kvs[0]
        place = Place(
            prefix, key, lease, there.value if value is None else value, there.create_revision, 0, entered.header
        )
        if place.value != there.value:
            await self._write(caller, place)
        return place

    async def _write(self, caller: Caller, place: Place) -> None:
        """Put the key again. Whoever did so last takes it away when it gives up: not a call before it, whose client has
        lost its connection and come back."""
        put = RequestOp(request_put=PutRequest(key=place.key, value=place.value, lease=place.lease))
        written = await caller.txn([put], when=[created_in(place.key, place.created)])
        place.written = written.header.revision if written.succeeded else 0

    async def _until_first(self, caller: Caller, place: Place) -> bool:
        if not place.written:
            _, first = await caller.first(place.prefix, local=True)
            if first is None or first.key != place.key:
                await self._write(caller, place)
        turns = self._turns.get(place.prefix)
        if turns is None:
            turns = self._turns[place.prefix] = QueueTurns(self._store, self.watches, place.prefix)
        try:
            since = await turns.wait(place.key, place.created)
        finally:
            if turns.is_idle:
                self._turns.pop(place.prefix, None)
        place.first_since = since or 0
        return since is not None

    async def _leave(self, caller: Caller, entering: "asyncio.Task[Place]", *, granted: bool) -> None:
        """Take the key away that was put by a call which nobody waits for any more."""
        with suppress(RpcError):  # then the key ends with its lease
            place = await entering
            if granted:
                await caller.revoke(place.lease)
            elif place.written:
                unchanged = Compare(key=place.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=place.written)
                await caller.txn([delete(place.key)], when=[unchanged])

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)


def created_in(key: bytes, revision: int) -> Compare:
    """The key has been there since this revision; 0: there is none."""
    return Compare(key=key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=revision)


def read(key: bytes) -> RequestOp:
    """Read one key."""
    return RequestOp(request_range=RangeRequest(key=key))


def delete(key: bytes) -> RequestOp:
    """Delete one key."""
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))
