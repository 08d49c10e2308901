"""Result types of the client, and their conversion from protobuf messages.

IDs are the API's unsigned 64-bit numbers, sizes are in bytes, and revisions count changes to the whole store.
"""

from collections.abc import Iterator
from enum import Enum

import msgspec

from plasmacloud.rpc.proto import admin_pb2, kv_pb2, rpc_pb2


class Header(msgspec.Struct, frozen=True):
    """The header of every response: the responding member, the store revision and the Raft term."""

    cluster_id: int
    member_id: int
    revision: int
    raft_term: int


class KeyValue(msgspec.Struct, frozen=True):
    """A key with its value and metadata. ``version`` counts puts since creation; ``lease`` is 0 for no lease."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class PutResult(msgspec.Struct, frozen=True):
    """The result of a put. ``prev_kv`` is the previous key-value pair, if it was requested and existed."""

    header: Header
    prev_kv: KeyValue | None = None


class RangeResult(msgspec.Struct, frozen=True):
    """The result of a get. ``count`` ignores the limit; ``more`` is True if the limit truncated ``kvs``."""

    header: Header
    kvs: tuple[KeyValue, ...]
    more: bool
    count: int

    @property
    def first(self) -> KeyValue | None:
        """The first key-value pair, or None if the result is empty."""
        return self.kvs[0] if self.kvs else None

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)

    def __len__(self) -> int:
        return len(self.kvs)


class DeleteResult(msgspec.Struct, frozen=True):
    """The result of a delete: the number of keys ``deleted`` and, if requested, their ``prev_kvs``."""

    header: Header
    deleted: int
    prev_kvs: tuple[KeyValue, ...] = ()


class TxnResult(msgspec.Struct, frozen=True):
    """The result of a transaction.

    ``succeeded`` is True if all comparisons held. ``responses`` has one result per operation of the branch that ran.
    """

    header: Header
    succeeded: bool
    responses: tuple["OpResult", ...]


OpResult = PutResult | RangeResult | DeleteResult | TxnResult


class CompactResult(msgspec.Struct, frozen=True):
    """The result of a compaction."""

    header: Header


class LeaseGranted(msgspec.Struct, frozen=True):
    """A new lease. ``ttl_s`` is the granted TTL, which may be longer than requested."""

    header: Header
    id: int
    ttl_s: int


class LeaseAlive(msgspec.Struct, frozen=True):
    """The result of a lease renewal. The lease expires ``ttl_s`` seconds after the store processed the renewal."""

    header: Header
    id: int
    ttl_s: int


class LeaseTimeToLive(msgspec.Struct, frozen=True):
    """A lease's remaining and granted TTL and, if requested, its attached ``keys``."""

    header: Header
    id: int
    ttl_s: int
    granted_ttl_s: int
    keys: tuple[bytes, ...] = ()


class EventKind(Enum):
    """The type of a watch event."""

    PUT = "put"
    DELETE = "delete"


class Event(msgspec.Struct, frozen=True):
    """A change to one key. For a deletion, ``kv`` holds only the key and the deletion's ``mod_revision``.

    ``prev_kv`` is the previous key-value pair, if it was requested, existed and has not been compacted.
    """

    kind: EventKind
    kv: KeyValue
    prev_kv: KeyValue | None = None


class WatchBatch(msgspec.Struct, frozen=True):
    """The events of one revision in a watched range. A batch without events reports progress up to ``revision``."""

    revision: int
    events: tuple[Event, ...]


class Member(msgspec.Struct, frozen=True):
    """A cluster member. ``name`` is empty if the member was added but never started."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool


class MemberList(msgspec.Struct, frozen=True):
    """The cluster's members, as known to the responding member."""

    header: Header
    members: tuple[Member, ...]


class Status(msgspec.Struct, frozen=True):
    """The status reported by one member. Sizes are in bytes, and ``applied`` <= ``raft_index``.

    - ``leader``: the leader's ID, or 0 if the member knows no leader.
    - ``version``: the etcd version, or for ChainFire the etcd version whose API it implements.
    - ``plasmacloud_version``: ChainFire's own version; empty for etcd.
    - ``cluster_version``: determines which features the cluster's log and state may use; 0 if not reported.
    - ``db_size_quota``: the size limit of the state; 0 if unlimited or not reported.
    """

    header: Header
    version: str
    db_size: int
    db_size_in_use: int
    leader: int
    raft_index: int
    raft_term: int
    applied: int
    errors: tuple[str, ...]
    is_learner: bool
    plasmacloud_version: str = ""
    cluster_version: int = 0
    db_size_quota: int = 0

    @property
    def is_leader(self) -> bool:
        """Whether this member reports itself as the leader."""
        return self.leader == self.header.member_id


class MemberAdded(msgspec.Struct, frozen=True):
    """The result of adding a member: the new ``member``, and all ``members`` including it."""

    header: Header
    member: Member
    members: tuple[Member, ...]


class HashKv(msgspec.Struct, frozen=True):
    """A hash of all keys at a revision, equal on consistent members. ``compact_revision`` is -1 if never compacted."""

    header: Header
    hash: int
    compact_revision: int


class SnapshotChunk(msgspec.Struct, frozen=True):
    """One chunk of a snapshot stream, with the number of bytes that remain after it."""

    remaining_bytes: int
    blob: bytes


class Join(msgspec.Struct, frozen=True):
    """A learner's catch-up progress. Without further progress, it is removed after ``expires_in_s`` seconds."""

    percent: int
    entries_per_second: float
    eta_s: float | None
    rounds_done: int
    rounds_needed: int
    expires_in_s: float | None


class MemberProgress(msgspec.Struct, frozen=True):
    """A ChainFire member and its replication progress.

    - ``role``: voter, learner or leaving.
    - ``promote``: the member becomes a voter once it has caught up, replacing member ``replaces`` unless that is 0.
    - ``state``: leader, replicate, probe or snapshot. Only the leader knows this and the other progress fields.
    - ``program``: the release that the member runs, if the responding member knows it.
    - ``accepts_version``: the newest cluster version that the member is ready for; 0 if it holds the current one.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    role: str
    started: bool
    promote: bool
    replaces: int
    state: str
    active: bool
    match: int
    lag_entries: int
    lag_bytes: int
    last_contact_s: float | None
    join: Join | None
    program: str = ""
    accepts_version: int | None = None


class ClusterView(msgspec.Struct, frozen=True):
    """A ChainFire cluster as seen by one member. Progress is known only if ``from_leader`` is True.

    ``founding`` is opaque bootstrap data for a new member. The responding member's ``election_timeout_s`` exceeds
    ``configured_election_timeout_s`` while its network or disk is slow. ``cluster_version`` determines which features
    the log and state may use. These three fields are 0 if the member does not report them.
    """

    cluster_id: int
    member_id: int
    leader_id: int
    raft_term: int
    last_index: int
    commit_index: int
    from_leader: bool
    joint: bool
    members: tuple[MemberProgress, ...]
    founding: bytes
    election_timeout_s: float = 0.0
    configured_election_timeout_s: float = 0.0
    cluster_version: int = 0


class AlarmKind(Enum):
    """The cause of an alarm."""

    NOSPACE = "nospace"
    CORRUPT = "corrupt"
    OTHER = "other"


class Alarm(msgspec.Struct, frozen=True):
    """An active alarm and the member that raised it."""

    member_id: int
    kind: AlarmKind


class Health(Enum):
    """The result of the standard gRPC health check."""

    SERVING = "serving"
    NOT_SERVING = "not-serving"
    UNKNOWN = "unknown"


def header(message: rpc_pb2.ResponseHeader) -> Header:
    return Header(message.cluster_id, message.member_id, message.revision, message.raft_term)


def key_value(message: kv_pb2.KeyValue) -> KeyValue:
    return KeyValue(
        message.key, message.value, message.create_revision, message.mod_revision, message.version, message.lease
    )


def event(message: kv_pb2.Event) -> Event:
    previous = key_value(message.prev_kv) if message.HasField("prev_kv") else None
    return Event(
        EventKind.DELETE if message.type == kv_pb2.Event.DELETE else EventKind.PUT, key_value(message.kv), previous
    )


def lease_granted(message: rpc_pb2.LeaseGrantResponse) -> LeaseGranted:
    return LeaseGranted(header(message.header), message.ID, message.TTL)


def lease_alive(message: rpc_pb2.LeaseKeepAliveResponse) -> LeaseAlive:
    return LeaseAlive(header(message.header), message.ID, message.TTL)


def lease_time_to_live(message: rpc_pb2.LeaseTimeToLiveResponse) -> LeaseTimeToLive:
    return LeaseTimeToLive(header(message.header), message.ID, message.TTL, message.grantedTTL, tuple(message.keys))


def put_result(message: rpc_pb2.PutResponse) -> PutResult:
    previous = key_value(message.prev_kv) if message.HasField("prev_kv") else None
    return PutResult(header(message.header), previous)


def range_result(message: rpc_pb2.RangeResponse) -> RangeResult:
    return RangeResult(header(message.header), tuple(map(key_value, message.kvs[:])), message.more, message.count)


def delete_result(message: rpc_pb2.DeleteRangeResponse) -> DeleteResult:
    previous = tuple(key_value(kv) for kv in message.prev_kvs)
    return DeleteResult(header(message.header), message.deleted, previous)


def txn_result(message: rpc_pb2.TxnResponse) -> TxnResult:
    """Convert a transaction response. The headers of nested results may be empty, as the server sent them."""
    results, before = list[OpResult](), None
    for response in message.responses:
        results.append(results[-1] if response == before else _op_result(response))  # plain puts have equal results
        before = response
    return TxnResult(header(message.header), message.succeeded, tuple(results))


def _op_result(message: rpc_pb2.ResponseOp) -> OpResult:
    match message.WhichOneof("response"):
        case "response_put":
            return put_result(message.response_put)
        case "response_range":
            return range_result(message.response_range)
        case "response_delete_range":
            return delete_result(message.response_delete_range)
        case "response_txn":
            return txn_result(message.response_txn)
        case _:
            raise ValueError("the transaction response has an operation without a result")


def member_list(message: rpc_pb2.MemberListResponse) -> MemberList:
    return MemberList(header(message.header), tuple(map(_member, message.members)))


def member_added(message: rpc_pb2.MemberAddResponse) -> MemberAdded:
    return MemberAdded(header(message.header), _member(message.member), tuple(map(_member, message.members)))


def _member(message: rpc_pb2.Member) -> Member:
    return Member(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner)


def cluster_view(message: admin_pb2.MembersResponse) -> ClusterView:
    return ClusterView(
        cluster_id=message.cluster_id,
        member_id=message.member_id,
        leader_id=message.leader_id,
        raft_term=message.raft_term,
        last_index=message.last_index,
        commit_index=message.commit_index,
        from_leader=message.from_leader,
        joint=message.joint,
        members=tuple(map(member_progress, message.members)),
        founding=message.founding,
        election_timeout_s=message.election_timeout_ms / 1000,
        configured_election_timeout_s=message.configured_election_timeout_ms / 1000,
        cluster_version=message.cluster_version,
    )


def member_progress(message: admin_pb2.MemberProgress) -> MemberProgress:
    return MemberProgress(
        id=message.id,
        name=message.name,
        peer_urls=tuple(message.peer_urls),
        client_urls=tuple(message.client_urls),
        role=admin_pb2.Role.Name(message.role).lower(),
        started=message.started,
        promote=message.promote,
        replaces=message.replaces,
        state=message.state,
        active=message.active,
        match=message.match_index,
        lag_entries=message.lag_entries,
        lag_bytes=message.lag_bytes,
        last_contact_s=message.last_contact_ms / 1000 if message.HasField("last_contact_ms") else None,
        join=_join(message.join) if message.HasField("join") else None,
        program=message.program,
        accepts_version=message.accepts_version if message.HasField("accepts_version") else None,
    )


def _join(message: admin_pb2.Join) -> Join:
    return Join(
        percent=message.percent,
        entries_per_second=message.entries_per_second,
        eta_s=message.eta_ms / 1000 if message.HasField("eta_ms") else None,
        rounds_done=message.rounds_done,
        rounds_needed=message.rounds_needed,
        expires_in_s=message.expires_in_ms / 1000 if message.HasField("expires_in_ms") else None,
    )


def status(message: rpc_pb2.StatusResponse) -> Status:
    return Status(
        header=header(message.header),
        version=message.version,
        db_size=message.dbSize,
        db_size_in_use=message.dbSizeInUse,
        leader=message.leader,
        raft_index=message.raftIndex,
        raft_term=message.raftTerm,
        applied=message.raftAppliedIndex,
        errors=tuple(message.errors),
        is_learner=message.isLearner,
        plasmacloud_version=message.plasmacloudVersion,
        cluster_version=message.clusterVersion,
        db_size_quota=message.dbSizeQuota,
    )


def alarms(message: rpc_pb2.AlarmResponse) -> tuple[Alarm, ...]:
    kinds = {rpc_pb2.NOSPACE: AlarmKind.NOSPACE, rpc_pb2.CORRUPT: AlarmKind.CORRUPT}
    return tuple(Alarm(a.memberID, kinds.get(a.alarm, AlarmKind.OTHER)) for a in message.alarms)
