"""A canary node: takes over when the leader is silent, and replicates after acknowledging. Deliberately BROKEN."""

import asyncio
from collections.abc import Mapping

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.lab.targets.canary.store import Item, Store
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.proto import kv_pb2, rpc_pb2
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import Execution, RpcError, StatusCode

REPLICATE_EVERY_S = 0.05
WRITE_FILE_EVERY_S = 0.2
SILENCE_S = 0.15
ANSWER_S = 4.0
CHUNK_ITEMS = 2000
HELD_WRITES = 10
HELD_FOR_S = 1.0

_PUT = "/etcdserverpb.KV/Put"
_RANGE = "/etcdserverpb.KV/Range"
_TXN = "/etcdserverpb.KV/Txn"
_STATUS = "/etcdserverpb.Maintenance/Status"
_SYNC = "/plasmacloud.canary/Sync"


class Sync(msgspec.Struct, array_like=True):
    """A replication message from the leader of ``term``: the new items, or all items if ``reset`` is set."""

    term: int
    leader: str
    reset: bool
    items: list[Item]


class CanaryNode:
    """A canary node. Each term belongs to one node, so a term has at most one leader.

    With ``stale_reads``, a follower serves linearizable reads from its local state.
    """

    def __init__(self, name: str, addresses: Mapping[str, Address], store: Store, *, stale_reads: bool = False) -> None:
        self.name = name
        self.names = sorted(addresses)
        self.store = store
        self.stale_reads = stale_reads
        self.term = 0
        self.leader: str | None = None
        self._rank = self.names.index(name)
        self._channels = {
            other: Channel(address.host, address.port) for other, address in addresses.items() if other != name
        }
        self._sent: dict[str, int] = {}  # log length per follower; a missing follower needs a snapshot
        self._last_read: dict[bytes, bytes] = {}
        self._heard_at = 0.0
        self._written_at = 0.0

    def services(self) -> ServiceTable:
        """Return the gRPC methods that the node serves."""
        table = ServiceTable()
        table.unary_async(_PUT, self._put)
        table.unary_async(_RANGE, self._range)
        table.unary_async(_TXN, self._txn)
        table.unary_async(_STATUS, self._status)
        table.unary_async(_SYNC, self._take_sync)
        return table

    async def run(self) -> None:
        """Run the replication, failover and flush loop until cancelled."""
        loop = asyncio.get_running_loop()
        self._heard_at = loop.time()
        write_at = loop.time()
        while True:
            await asyncio.sleep(REPLICATE_EVERY_S)
            timeout_s = SILENCE_S * (1 + self._rank)
            if self.leader == self.name:
                await asyncio.gather(*(self._replicate(other) for other in self._channels))
            elif loop.time() - self._heard_at > timeout_s:
                heard_at = self._heard_at
                if not await self._leader_answers() and self._heard_at == heard_at:
                    self._take_over()
            if loop.time() >= write_at:
                self.store.write_file(keep=len(self._held()))
                write_at = loop.time() + WRITE_FILE_EVERY_S

    def _held(self) -> list[Item]:
        """Return the newest writes, which a leader under load keeps in its memory only.

        Without this, a leader that dies just after it has replicated loses nothing, and the canary escapes by chance.
        """
        busy = asyncio.get_running_loop().time() - self._written_at < HELD_FOR_S
        return self.store.log[-HELD_WRITES:] if busy and self.leader == self.name else []

    async def _leader_answers(self) -> bool:
        """Return whether the silent leader still leads. Replacing a slow leader would lose writes without a fault."""
        leader = self.leader
        if leader is None:
            return False
        try:
            answer = await self._channels[leader].unary(_STATUS, b"", timeout=ANSWER_S)
        except RpcError:
            return False
        return rpc_pb2.StatusResponse.FromString(answer).leader == self._member(leader)

    def _take_over(self) -> None:
        self.term = (self.term // len(self.names) + 1) * len(self.names) + self._rank
        self.leader = self.name
        self._sent.clear()

    async def _replicate(self, other: str) -> None:
        held = self._held()
        log_end = max(len(self.store.log) - len(held), self._sent.get(other, 0))
        if other in self._sent:
            batches = [self.store.log[self._sent[other] : log_end]]
        else:
            everything = [item for item in self.store.items.values() if item not in held]
            batches = [everything[at : at + CHUNK_ITEMS] for at in range(0, len(everything), CHUNK_ITEMS)] or [[]]
        for number, items in enumerate(batches):
            reset = other not in self._sent and number == 0
            body = msgspec.msgpack.encode(Sync(self.term, self.name, reset, items))
            try:
                answer = await self._channels[other].unary(_SYNC, body, timeout=0.5)
            except RpcError:
                self._sent.pop(other, None)
                return
            if int(answer) > self.term:
                self.leader = None
                self._heard_at = asyncio.get_running_loop().time()
                return
        self._sent[other] = log_end

    async def _take_sync(self, call: Call, body: bytes) -> bytes:
        sync = msgspec.msgpack.decode(body, type=Sync)
        if sync.term >= self.term:
            self.term, self.leader = sync.term, sync.leader
            self._heard_at = asyncio.get_running_loop().time()
            if sync.reset:
                self.store.reset()
            for item in sync.items:
                self.store.apply(item)
        return str(self.term).encode()

    async def _put(self, call: Call, body: bytes) -> bytes:
        if self.leader != self.name:
            return await self._forward(_PUT, body)
        return self._written(rpc_pb2.PutRequest.FromString(body)).SerializeToString()

    async def _range(self, call: Call, body: bytes) -> bytes:
        request = rpc_pb2.RangeRequest.FromString(body)
        if self.leader == self.name or request.serializable:
            return self._found(request).SerializeToString()
        if not self.stale_reads:
            return await self._forward(_RANGE, body)
        current = self._found(request).SerializeToString()
        if request.range_end:
            return current
        # The replication lag alone is too short to show under a light load, so a single key is one read behind.
        previous, self._last_read[body] = self._last_read.get(body, current), current
        return previous

    async def _txn(self, call: Call, body: bytes) -> bytes:
        if self.leader != self.name:
            return await self._forward(_TXN, body)
        request = rpc_pb2.TxnRequest.FromString(body)
        holds = all(self._holds(condition) for condition in request.compare)
        responses = [self._one(each) for each in (request.success if holds else request.failure)]
        return rpc_pb2.TxnResponse(header=self._header(), succeeded=holds, responses=responses).SerializeToString()

    async def _forward(self, path: str, body: bytes) -> bytes:
        if self.leader is None:
            raise RpcError(StatusCode.UNAVAILABLE, "etcdserver: no leader")
        try:
            return await self._channels[self.leader].unary(path, body, timeout=1.0)
        except RpcError as error:
            if error.executed is Execution.NOT_EXECUTED:
                raise RpcError(StatusCode.UNAVAILABLE, "etcdserver: not leader") from error
            raise RpcError(StatusCode.UNAVAILABLE, "etcdserver: request timed out") from error

    def _one(self, request: rpc_pb2.RequestOp) -> rpc_pb2.ResponseOp:
        if request.WhichOneof("request") == "request_put":
            return rpc_pb2.ResponseOp(response_put=self._written(request.request_put))
        return rpc_pb2.ResponseOp(response_range=self._found(request.request_range))

    def _holds(self, condition: rpc_pb2.Compare) -> bool:
        """Evaluate a comparison. Only equality is supported, because the lab uses nothing else."""
        item = self.store.items.get(condition.key.decode())
        match condition.target:
            case rpc_pb2.Compare.VALUE:
                return item is not None and item.value == condition.value.decode()
            case rpc_pb2.Compare.MOD:
                return (item.mod_revision if item else 0) == condition.mod_revision
            case _:
                return (item.version if item else 0) == condition.version

    def _written(self, request: rpc_pb2.PutRequest) -> rpc_pb2.PutResponse:
        self.store.put(request.key.decode(), request.value.decode())
        self._written_at = asyncio.get_running_loop().time()
        # The defect: the write is acknowledged before it is on disk or on another node.
        return rpc_pb2.PutResponse(header=self._header())

    def _found(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        items, count = self.store.range(request.key.decode(), request.range_end.decode(), request.limit)
        kvs = [
            kv_pb2.KeyValue(
                key=item.key.encode(),
                value=item.value.encode(),
                create_revision=item.create_revision,
                mod_revision=item.mod_revision,
                version=item.version,
            )
            for item in items
        ]
        return rpc_pb2.RangeResponse(header=self._header(), kvs=kvs, more=len(items) < count, count=count)

    async def _status(self, call: Call, body: bytes) -> bytes:
        leader = 0 if self.leader is None else self._member(self.leader)
        answer = rpc_pb2.StatusResponse(header=self._header(), version="canary", leader=leader, raftTerm=self.term)
        return answer.SerializeToString()

    def _header(self) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(
            cluster_id=1, member_id=self._member(self.name), revision=self.store.revision, raft_term=self.term
        )

    def _member(self, name: str) -> int:
        return 0xCA0 + self.names.index(name)
