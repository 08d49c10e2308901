"""A minimal etcd v3 client that sends each call to one endpoint and never retries.

The regular client library balances calls over endpoints and retries where that is safe. A test needs the opposite:
every attempt goes to a known node, once, and has exactly one of three outcomes (see `plasmacloud.verify.history`).
"""

from collections.abc import Awaitable, Iterable, Mapping
from enum import Enum

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.keys import after, prefix_end
from plasmacloud.base.tls import ClientTls
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.link import Link
from plasmacloud.client.outcome import Effect, Verdict, judge
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import Execution, Metadata, RpcError
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.observations import KeyRecord, MemberRecord

_PUT = "/etcdserverpb.KV/Put"
_RANGE = "/etcdserverpb.KV/Range"
_STATUS = "/etcdserverpb.Maintenance/Status"
_TXN = "/etcdserverpb.KV/Txn"
_COMPACT = "/etcdserverpb.KV/Compact"
_MOVE_LEADER = "/etcdserverpb.Maintenance/MoveLeader"
_MEMBER_LIST = "/etcdserverpb.Cluster/MemberList"
_MEMBER_ADD = "/etcdserverpb.Cluster/MemberAdd"
_MEMBER_REMOVE = "/etcdserverpb.Cluster/MemberRemove"
_MEMBER_PROMOTE = "/etcdserverpb.Cluster/MemberPromote"
_NEEDS_LEADER = (("hasleader", "true"),)
_PAGE_KEYS = 5_000
_CONNECT_S = 5.0
"""A connection attempt outlives the call that started it and serves the next call.

On a busy machine, clients that reconnected for every call would never get connected, and would keep the machine busy.
"""


class AttemptOutcome(Enum):
    """What is known about a write after a failed attempt."""

    NOT_EXECUTED = "not executed"
    UNKNOWN = "unknown"


class AttemptFailed(PlasmaError):
    """A call to one node failed. ``answered`` is true if the error came from the node itself."""

    def __init__(self, message: str, known: AttemptOutcome, *, answered: bool) -> None:
        super().__init__(message)
        self.known = known
        self.answered = answered

    @property
    def outcome(self) -> Outcome:
        """The outcome of a write that failed in this way."""
        return Outcome.FAIL if self.known is AttemptOutcome.NOT_EXECUTED else Outcome.INFO


class KeyState(msgspec.Struct, frozen=True):
    """The state of a key as returned by a node. A ``value`` of None means that the key was absent."""

    value: str | None = None
    revision: int = 0


class NodeApi:
    """An etcd v3 connection to one node. Timeouts are in seconds, and every failure raises `AttemptFailed`."""

    def __init__(self, host: str, port: int, tls: ClientTls | None = None) -> None:
        self._link = Link(Endpoint(host, port, secure=tls is not None), connect_timeout=_CONNECT_S, tls=tls)

    async def put(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key; returns the revision of the acknowledgement."""
        request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        body = await self._call(_PUT, request.SerializeToString(), timeout, Effect.WRITE)
        return rpc_pb2.PutResponse.FromString(body).header.revision

    async def put_once(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key unless it already exists, and return the revision at which it was written.

        The call is safe to retry after an unknown outcome, provided that no other client writes the key.
        """
        name = key.encode()
        absent = rpc_pb2.Compare(key=name, target=rpc_pb2.Compare.VERSION, result=rpc_pb2.Compare.EQUAL, version=0)
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=name, value=value.encode()))
        get = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=name))
        request = rpc_pb2.TxnRequest(compare=[absent], success=[put], failure=[get])
        body = await self._call(_TXN, request.SerializeToString(), timeout, Effect.WRITE)
        answer = rpc_pb2.TxnResponse.FromString(body)
        return answer.header.revision if answer.succeeded else answer.responses[0].response_range.kvs[0].mod_revision

    async def write_all(self, puts: Mapping[str, str], deletes: Iterable[str], *, timeout: float) -> int:
        """Delete keys and put others in one transaction; returns its revision."""
        operations = [
            *(rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=key.encode())) for key in deletes),
            *(
                rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key.encode(), value=value.encode()))
                for key, value in puts.items()
            ),
        ]
        request = rpc_pb2.TxnRequest(success=operations)
        body = await self._call(_TXN, request.SerializeToString(), timeout, Effect.WRITE)
        return rpc_pb2.TxnResponse.FromString(body).header.revision

    async def compact(self, revision: int, *, timeout: float) -> None:
        request = rpc_pb2.CompactionRequest(revision=revision)
        await self._call(_COMPACT, request.SerializeToString(), timeout, Effect.WRITE)

    async def read(self, key: str, *, timeout: float) -> tuple[int, str | None]:
        """Read a key linearizably, and return the node's revision and the value, or None if the key is absent."""
        request = rpc_pb2.RangeRequest(key=key.encode()).SerializeToString()
        body = await self._call(_RANGE, request, timeout, Effect.READ, metadata=_NEEDS_LEADER)
        answer = rpc_pb2.RangeResponse.FromString(body)
        return answer.header.revision, answer.kvs[0].value.decode() if answer.kvs else None

    async def last_written(self, *, timeout: float) -> int:
        """Return the highest mod revision of any key, using a linearizable read, or 0 if there is no key."""
        request = rpc_pb2.RangeRequest(
            key=b"\0", range_end=b"\0", limit=1, keys_only=True, sort_order="DESCEND", sort_target="MOD"
        )
        body = await self._call(_RANGE, request.SerializeToString(), timeout, Effect.READ, metadata=_NEEDS_LEADER)
        return max((kv.mod_revision for kv in rpc_pb2.RangeResponse.FromString(body).kvs), default=0)

    async def read_state(self, key: str, *, timeout: float) -> KeyState:
        """Read a key linearizably, and return its value and mod revision."""
        request = rpc_pb2.RangeRequest(key=key.encode()).SerializeToString()
        body = await self._call(_RANGE, request, timeout, Effect.READ, metadata=_NEEDS_LEADER)
        return _seen(rpc_pb2.RangeResponse.FromString(body))

    async def put_if_value(self, key: str, expected: str, value: str, *, timeout: float) -> tuple[bool, int, KeyState]:
        """Write a key if it holds ``expected``. Return success, the write's revision and, on failure, the old value."""
        condition = rpc_pb2.Compare(
            key=key.encode(), target=rpc_pb2.Compare.VALUE, result=rpc_pb2.Compare.EQUAL, value=expected.encode()
        )
        return await self._put_if(condition, value, timeout)

    async def put_if_revision(
        self, key: str, revision: int, value: str, *, timeout: float
    ) -> tuple[bool, int, KeyState]:
        """Like `put_if_value`, but compare the key's mod revision. Revision 0 means that the key is absent."""
        condition = rpc_pb2.Compare(
            key=key.encode(), target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL, mod_revision=revision
        )
        return await self._put_if(condition, value, timeout)

    async def _put_if(self, condition: rpc_pb2.Compare, value: str, timeout: float) -> tuple[bool, int, KeyState]:
        name = condition.key
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=name, value=value.encode()))
        get = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=name))
        request = rpc_pb2.TxnRequest(compare=[condition], success=[put], failure=[get])
        body = await self._call(_TXN, request.SerializeToString(), timeout, Effect.WRITE)
        answer = rpc_pb2.TxnResponse.FromString(body)
        if answer.succeeded:
            return True, answer.header.revision, KeyState()
        return False, 0, _seen(answer.responses[0].response_range)

    async def status(self, *, timeout: float) -> rpc_pb2.StatusResponse:
        """Return the status that the node reports for itself. This needs no quorum."""
        return rpc_pb2.StatusResponse.FromString(await self._call(_STATUS, b"", timeout, Effect.READ))

    async def move_leader(self, target_member: int, *, timeout: float) -> None:
        """Ask this node, which must be the leader, to transfer leadership."""
        request = rpc_pb2.MoveLeaderRequest(targetID=target_member)
        await self._call(_MOVE_LEADER, request.SerializeToString(), timeout, Effect.WRITE)

    async def member_list(self, *, timeout: float) -> tuple[MemberRecord, ...]:
        """Return the members, sorted by ID, using a linearizable read."""
        request = rpc_pb2.MemberListRequest(linearizable=True).SerializeToString()
        body = await self._call(_MEMBER_LIST, request, timeout, Effect.READ, metadata=_NEEDS_LEADER)
        members = rpc_pb2.MemberListResponse.FromString(body).members
        return tuple(sorted((_member(each) for each in members), key=lambda member: member.id))

    async def member_add(self, peer_url: str, *, learner: bool, timeout: float) -> None:
        """Add a member that will be reached at ``peer_url``."""
        request = rpc_pb2.MemberAddRequest(peerURLs=[peer_url], isLearner=learner)
        await self._call(_MEMBER_ADD, request.SerializeToString(), timeout, Effect.WRITE)

    async def member_remove(self, member: int, *, timeout: float) -> None:
        request = rpc_pb2.MemberRemoveRequest(ID=member)
        await self._call(_MEMBER_REMOVE, request.SerializeToString(), timeout, Effect.WRITE)

    async def member_promote(self, member: int, *, timeout: float) -> None:
        """Promote a learner to a voter."""
        request = rpc_pb2.MemberPromoteRequest(ID=member)
        await self._call(_MEMBER_PROMOTE, request.SerializeToString(), timeout, Effect.WRITE)

    async def read_prefix(self, prefix: str, revision: int, *, timeout: float) -> list[KeyRecord]:
        """Return all records that this node holds locally under ``prefix`` at ``revision`` (0 means the latest)."""
        start, end = prefix.encode(), prefix_end(prefix)
        records: list[KeyRecord] = []
        while True:
            request = rpc_pb2.RangeRequest(
                key=start, range_end=end, limit=_PAGE_KEYS, revision=revision, serializable=True
            )
            answer = await self._call(_RANGE, request.SerializeToString(), timeout, Effect.READ)
            page = rpc_pb2.RangeResponse.FromString(answer)
            records.extend(
                KeyRecord(kv.key.decode(), kv.value.decode(), kv.create_revision, kv.mod_revision, kv.version)
                for kv in page.kvs
            )
            if not page.more:
                return records
            start = after(page.kvs[-1].key)

    async def close(self) -> None:
        await self._link.close()

    async def _call(self, path: str, body: bytes, timeout: float, effect: Effect, *, metadata: Metadata = ()) -> bytes:
        if effect is Effect.WRITE:
            metadata = _NEEDS_LEADER
        call: Awaitable[bytes] = self._link.call(path, body, connect_within=timeout, timeout=timeout, metadata=metadata)
        try:
            return await call
        except RpcError as error:
            known = AttemptOutcome.UNKNOWN if judge(error, effect) is Verdict.UNKNOWN else AttemptOutcome.NOT_EXECUTED
            raise AttemptFailed(str(error), known, answered=error.executed is Execution.ANSWERED) from error


def _member(member: rpc_pb2.Member) -> MemberRecord:
    return MemberRecord(member.ID, member.name, tuple(member.peerURLs), tuple(member.clientURLs), member.isLearner)


def _seen(answer: rpc_pb2.RangeResponse) -> KeyState:
    return KeyState(answer.kvs[0].value.decode(), answer.kvs[0].mod_revision) if answer.kvs else KeyState()
