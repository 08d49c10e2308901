"""Asynchronous client for the etcd v3 API, with failover between endpoints.

It works with both ChainFire and etcd. Every call has one deadline that covers all of its attempts, and raises only the
errors in `plasmacloud.client.errors`. Cancelling a call is safe, but a cancelled write may or may not have been
executed.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.keys import FIRST_KEY, TO_THE_END, Key, after, key_range
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import columns, ops, types
from plasmacloud.client.auth import Auth, login
from plasmacloud.client.calls import Caller, RetryPolicy
from plasmacloud.client.election import Election
from plasmacloud.client.endpoint_file import SIGN, EndpointFile
from plasmacloud.client.endpoints import Endpoint, parse_endpoint
from plasmacloud.client.errors import ClientError, DeadlineExceeded, OutcomeUnknown
from plasmacloud.client.leases import Lease, lease_not_found
from plasmacloud.client.lock import Lock
from plasmacloud.client.login import Login
from plasmacloud.client.mirror import Mirror
from plasmacloud.client.ops import Order, SortBy, Txn
from plasmacloud.client.outcome import Effect
from plasmacloud.client.shared_watch import PartialMirror, SharedWatch
from plasmacloud.client.watch import Watch
from plasmacloud.rpc.proto import admin_pb2, health_pb2, rpc_pb2

DEFAULT_TIMEOUT_S = 5.0

_RANGE = "/etcdserverpb.KV/Range"
_PUT = "/etcdserverpb.KV/Put"
_DELETE_RANGE = "/etcdserverpb.KV/DeleteRange"
_TXN = "/etcdserverpb.KV/Txn"
_COMPACT = "/etcdserverpb.KV/Compact"
_LEASE_GRANT = "/etcdserverpb.Lease/LeaseGrant"
_LEASE_REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
_LEASE_KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
_LEASE_TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"
_LEASE_LEASES = "/etcdserverpb.Lease/LeaseLeases"
_MEMBER_LIST = "/etcdserverpb.Cluster/MemberList"
_MEMBER_ADD = "/etcdserverpb.Cluster/MemberAdd"
_MEMBER_REMOVE = "/etcdserverpb.Cluster/MemberRemove"
_MEMBER_UPDATE = "/etcdserverpb.Cluster/MemberUpdate"
_MEMBER_PROMOTE = "/etcdserverpb.Cluster/MemberPromote"
_STATUS = "/etcdserverpb.Maintenance/Status"
_ALARM = "/etcdserverpb.Maintenance/Alarm"
_MOVE_LEADER = "/etcdserverpb.Maintenance/MoveLeader"
_HASH_KV = "/etcdserverpb.Maintenance/HashKV"
_SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
_ADMIN_MEMBERS = "/plasmacloud.chainfire.v1.Admin/Members"
_ADMIN_ADD_MEMBER = "/plasmacloud.chainfire.v1.Admin/AddMember"
_ADMIN_REBUILD = "/plasmacloud.chainfire.v1.Admin/Rebuild"
_HEALTH = "/grpc.health.v1.Health/Check"


class EndpointHealth(msgspec.Struct, frozen=True):
    """The client's view of one endpoint. ``last_error`` is empty if the last call to it succeeded."""

    endpoint: str
    connected: bool
    failures: int
    last_error: str


class Client:
    """An asynchronous client for one cluster. Use it on a single event loop, and close it or use ``async with``.

    ``endpoints`` lists cluster members as ``host:port``, ``http://host:port`` or ``host`` (port 2379), in a sequence or
    a comma-separated string. ``@FILE`` reads them from a file instead; see `endpoint_file`. An invalid endpoint raises
    `ConfigError`.

    ``timeout`` is the default time limit of a call in seconds, including retries. Connections use TLS if ``tls`` is
    given or the endpoint starts with ``https://``.

    ``user`` is a (name, password) pair. The client logs in on its first request and again whenever necessary. If
    authentication is disabled on the cluster, it proceeds without logging in.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        retry: RetryPolicy | None = None,
        rng: random.Random | None = None,
        tls: ClientTls | None = None,
        user: tuple[str, str] | None = None,
        token: Callable[[float], Awaitable[str]] | None = None,
    ) -> None:
        """Create the client without connecting.

        ``token`` is an alternative to ``user``: a function that takes a timeout in seconds and fetches a token from the
        identity service. It is called when the store requires authentication, and again when the token is rejected.
        """
        self._secure = tls is not None
        texts = [text.strip() for text in (endpoints.split(",") if isinstance(endpoints, str) else endpoints)]
        file = self.endpoints_file = None
        """The path of ``@FILE``, if the endpoints come from one."""
        if any(text.startswith(SIGN) for text in texts):
            if len(texts) > 1:
                raise ConfigError(f"@FILE cannot be combined with other endpoints: {', '.join(texts)}")
            self.endpoints_file = Path(texts[0].removeprefix(SIGN))
            file = EndpointFile(self.endpoints_file, self._parse)
        found = file.read() if file is not None else tuple(dict.fromkeys(self._parse(text) for text in texts))
        self._timeout = timeout
        self._caller = Caller(found, retry or RetryPolicy(), rng or random.Random(), tls, file)
        self.timeline = self._caller.timeline
        self._shared: SharedWatch | None = None
        self.auth = Auth(self._caller, timeout)
        """User, role and permission management."""
        if user is not None:
            self._caller.login = login(self._caller, *user)
        elif token is not None:
            self._caller.login = Login(token, at_once=False)

    def _parse(self, text: str) -> Endpoint:
        return parse_endpoint(text, secure=self._secure)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. In-flight calls fail."""
        await self._caller.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The current endpoints, as ``host:port``."""
        return tuple(str(state.endpoint) for state in self._caller.pool.states)

    def endpoint_health(self) -> list[EndpointHealth]:
        """Return the health of each endpoint, as observed by recent calls."""
        return [
            EndpointHealth(
                str(state.endpoint), self._caller.connected(state.endpoint), state.failures, state.last_error
            )
            for state in self._caller.pool.states
        ]

    async def put(
        self,
        key: Key,
        value: Key = b"",
        *,
        lease: int = 0,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        timeout: float | None = None,
    ) -> types.PutResult:
        """Set a key. See `ops.put`."""
        op = ops.put(key, value, lease=lease, prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease)
        body = await self._write(_PUT, op.message().SerializeToString(), timeout)
        return types.put_result(rpc_pb2.PutResponse.FromString(body))

    async def get(
        self,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        limit: int = 0,
        revision: int = 0,
        sort_by: SortBy | None = None,
        order: Order | None = None,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
        timeout: float | None = None,
    ) -> types.RangeResult:
        """Read a key or a range in a single response. Use `scan` for large ranges. See `ops.get` for the options."""
        op = ops.get(
            key,
            range_end=range_end,
            prefix=prefix,
            from_key=from_key,
            limit=limit,
            revision=revision,
            sort_by=sort_by,
            order=order,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
            min_mod_revision=min_mod_revision,
            max_mod_revision=max_mod_revision,
            min_create_revision=min_create_revision,
            max_create_revision=max_create_revision,
        )
        return await self._range(op, timeout)

    async def get_columns(self, op: ops.Get, *, timeout: float | None = None) -> columns.Columns:
        """Read a range as parallel lists, which is much cheaper than `get` for many keys."""
        data = op.message().SerializeToString()
        return columns.range_columns(await self._read(_RANGE, data, timeout, require_leader=not op.serializable))

    async def get_columns_if(
        self, compares: Iterable[ops.Compare], op: ops.Get, *, timeout: float | None = None
    ) -> columns.Columns | None:
        """Read a range like `get_columns` if all comparisons hold at that revision; otherwise return None."""
        data = Txn(tuple(compares), (op,)).message().SerializeToString()
        return columns.guarded_columns(await self._read(_TXN, data, timeout, require_leader=not op.serializable))

    async def get_each(self, keys: Iterable[bytes], *, timeout: float | None = None) -> columns.Columns:
        """Read up to 128 keys at one revision. Keys that do not exist are omitted."""
        return columns.txn_columns(await self._read(_TXN, columns.reading_txn(keys), timeout, require_leader=True))

    async def scan(
        self,
        key: Key = b"",
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        page: int = 1000,
        revision: int = 0,
        serializable: bool = False,
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[types.KeyValue]:
        """Yield every key of a range in key order, fetching ``page`` keys at a time, all at one revision.

        Without a range, scan the whole key space. ``timeout`` applies to each page. Raises `Compacted` if that revision
        is compacted before the last page is fetched.
        """
        assert page > 0
        everything = key == b"" or key == ""
        start, end = (
            (FIRST_KEY, TO_THE_END)
            if everything and range_end is None
            else key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
        )
        while True:
            op = ops.get(
                start,
                range_end=end,
                limit=page,
                revision=revision,
                serializable=serializable,
                keys_only=keys_only,
            )
            answer = await self._range(op, timeout)
            for kv in answer.kvs:
                yield kv
            if not answer.more:
                return
            start = after(answer.kvs[-1].key)
            revision = revision or answer.header.revision

    async def delete(
        self,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        prev_kv: bool = False,
        timeout: float | None = None,
    ) -> types.DeleteResult:
        """Delete one key or a range. See `ops.delete`."""
        op = ops.delete(key, range_end=range_end, prefix=prefix, from_key=from_key, prev_kv=prev_kv)
        body = await self._write(_DELETE_RANGE, op.message().SerializeToString(), timeout)
        return types.delete_result(rpc_pb2.DeleteRangeResponse.FromString(body))

    async def txn(self, txn: Txn, *, timeout: float | None = None) -> types.TxnResult:
        """Run a transaction. A read-only transaction is retried like a read."""
        data = txn.message().SerializeToString()
        if txn.read_only:
            body = await self._read(_TXN, data, timeout, require_leader=not txn.serializable)
        else:
            body = await self._write(_TXN, data, timeout)
        return types.txn_result(rpc_pb2.TxnResponse.FromString(body))

    async def compact(
        self, revision: int, *, physical: bool = False, timeout: float | None = None
    ) -> types.CompactResult:
        """Discard all history before ``revision``. With ``physical``, wait until the space has been released."""
        request = rpc_pb2.CompactionRequest(revision=revision, physical=physical)
        body = await self._write(_COMPACT, request.SerializeToString(), timeout)
        return types.CompactResult(types.header(rpc_pb2.CompactionResponse.FromString(body).header))

    def watch(
        self,
        key: Key,
        *,
        range_end: Key | None = None,
        prefix: bool = False,
        from_key: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        progress: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Return a `Watch` that yields the changes to a key or a range in revision order, for ``async for``.

        If ``start_revision`` is 0, the watch starts at the revision that is current when it is first awaited.
        ``prev_kv`` adds the previous key-value pair to each event. ``progress`` also yields empty batches that report
        the revision the watch has reached.
        """
        start, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
        return Watch(self._caller, start, end, start_revision, prev_kv, progress, self._seconds(timeout))

    def mirror(self, prefixes: Sequence[Key]) -> Mirror:
        """Return a `Mirror`: an in-memory copy of the keys under ``prefixes``, kept current inside ``async with``."""
        if self._shared is not None and self._shared.covers(prefixes):
            return PartialMirror(self, prefixes, self._shared)
        return Mirror(self, prefixes)

    def share_watch(self, prefixes: Sequence[Key]) -> None:
        """Let all later mirrors within ``prefixes`` use one watch, so that the client receives each change once."""
        self._shared = SharedWatch(self, prefixes, self._timeout)

    def election(self, name: Key) -> Election:
        """Return the election called ``name``, compatible with `etcdctl elect NAME`. See `Election.lead`."""
        return Election(self, name)

    def lock(self, name: Key, *, ttl_s: int = 3, value: Key = b"", timeout: float | None = None) -> Lock:
        """Return the `Lock` called ``name``, for use with ``async with``. It is compatible with `etcdctl lock NAME`."""
        return Lock(self, name, ttl_s, value, timeout)

    def lease(self, ttl_s: int, *, renew_every_s: float | None = None) -> Lease:
        """Return a `Lease` that is kept alive inside an ``async with`` block and revoked on exit."""
        return Lease(self, self._caller, ttl_s, renew_every_s, self._timeout)

    async def lease_grant(self, ttl_s: int, lease_id: int = 0, *, timeout: float | None = None) -> types.LeaseGranted:
        """Grant a lease that expires after ``ttl_s`` seconds. If ``lease_id`` is 0, the store chooses the ID.

        With a store-chosen ID the request is retried like a read: a duplicate lease is unused and simply expires.
        """
        data = rpc_pb2.LeaseGrantRequest(TTL=ttl_s, ID=lease_id).SerializeToString()
        if lease_id:
            body = await self._write(_LEASE_GRANT, data, timeout)
        else:
            body = await self._read(_LEASE_GRANT, data, timeout, require_leader=True)
        return types.lease_granted(rpc_pb2.LeaseGrantResponse.FromString(body))

    async def lease_revoke(self, lease_id: int, *, timeout: float | None = None) -> types.Header:
        """Revoke a lease and delete its keys. Raises `LeaseNotFound` if the lease does not exist.

        The request is retried like a read, so `LeaseNotFound` may also mean that an earlier attempt succeeded.
        """
        data = rpc_pb2.LeaseRevokeRequest(ID=lease_id).SerializeToString()
        body = await self._read(_LEASE_REVOKE, data, timeout, require_leader=True)
        return types.header(rpc_pb2.LeaseRevokeResponse.FromString(body).header)

    async def lease_keep_alive(
        self, lease_id: int, *, endpoint: str | None = None, timeout: float | None = None
    ) -> types.LeaseAlive:
        """Renew a lease once, at ``endpoint`` only if one is given. Raises `LeaseNotFound` if the lease has ended."""
        # The API defines a stream, but one request followed by a half-close gets one response, like a unary call.
        body = await self._caller.call(
            _LEASE_KEEP_ALIVE,
            rpc_pb2.LeaseKeepAliveRequest(ID=lease_id).SerializeToString(),
            effect=Effect.READ,
            timeout=self._seconds(timeout),
            require_leader=True,
            endpoint=None if endpoint is None else self._parse(endpoint),
        )
        answer = types.lease_alive(rpc_pb2.LeaseKeepAliveResponse.FromString(body))
        if answer.ttl_s <= 0:
            raise lease_not_found(lease_id)
        return answer

    async def lease_time_to_live(
        self, lease_id: int, keys: bool = False, *, timeout: float | None = None
    ) -> types.LeaseTimeToLive:
        """Return a lease's remaining TTL and, with ``keys``, its attached keys. Raises `LeaseNotFound`."""
        data = rpc_pb2.LeaseTimeToLiveRequest(ID=lease_id, keys=keys).SerializeToString()
        body = await self._read(_LEASE_TIME_TO_LIVE, data, timeout, require_leader=True)
        answer = types.lease_time_to_live(rpc_pb2.LeaseTimeToLiveResponse.FromString(body))
        if answer.ttl_s < 0:
            raise lease_not_found(lease_id)
        return answer

    async def leases(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """Return the IDs of all leases."""
        body = await self._read(_LEASE_LEASES, b"", timeout, require_leader=True)
        return tuple(lease.ID for lease in rpc_pb2.LeaseLeasesResponse.FromString(body).leases)

    async def member_list(self, *, linearizable: bool = True, timeout: float | None = None) -> types.MemberList:
        """List the members. With ``linearizable=False``, return one member's local view, which needs no quorum."""
        data = rpc_pb2.MemberListRequest(linearizable=linearizable).SerializeToString()
        body = await self._read(_MEMBER_LIST, data, timeout, require_leader=linearizable)
        return types.member_list(rpc_pb2.MemberListResponse.FromString(body))

    async def member_add(
        self, peer_urls: Sequence[str], *, learner: bool = False, timeout: float | None = None
    ) -> types.MemberAdded:
        """Add a member to the cluster.

        ChainFire always adds a learner and, unless ``learner`` is set, promotes it once it has caught up. etcd adds a
        voter at once, which counts toward the quorum even if it is never started.
        """
        data = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=learner).SerializeToString()
        body = await self._write(_MEMBER_ADD, data, timeout)
        return types.member_added(rpc_pb2.MemberAddResponse.FromString(body))

    async def member_remove(self, member_id: int, *, timeout: float | None = None) -> types.MemberList:
        """Remove a member permanently and return the remaining members.

        A member that is asked to remove itself may stop before it can answer. The other members then tell the outcome.
        """
        data = rpc_pb2.MemberRemoveRequest(ID=member_id).SerializeToString()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._seconds(timeout)
        try:
            return _parse_member_list(await self._write(_MEMBER_REMOVE, data, timeout))
        except DeadlineExceeded:
            raise
        except OutcomeUnknown:
            with contextlib.suppress(ClientError, TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    remaining = await self.member_list(timeout=timeout)
                if all(member.id != member_id for member in remaining.members):
                    return remaining
            raise

    async def member_update(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: float | None = None
    ) -> types.MemberList:
        """Change a member's peer URLs and return all members."""
        data = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls).SerializeToString()
        return _parse_member_list(await self._write(_MEMBER_UPDATE, data, timeout))

    async def member_promote(self, member_id: int, *, timeout: float | None = None) -> types.MemberList:
        """Promote a learner to a voter and return all members. The request is refused while the learner lags."""
        data = rpc_pb2.MemberPromoteRequest(ID=member_id).SerializeToString()
        return _parse_member_list(await self._write(_MEMBER_PROMOTE, data, timeout))

    async def add_member(
        self,
        peer_urls: Sequence[str],
        *,
        name: str = "",
        learner: bool = False,
        replaces: int = 0,
        timeout: float | None = None,
    ) -> types.MemberProgress:
        """Add a member like `member_add`, with a name and optionally the ID of a member to replace (ChainFire only)."""
        request = admin_pb2.AddMemberRequest(peer_urls=peer_urls, name=name, learner=learner, replaces=replaces)
        body = await self._write(_ADMIN_ADD_MEMBER, request.SerializeToString(), timeout)
        return types.member_progress(admin_pb2.AddMemberResponse.FromString(body).member)

    async def rebuild_member(self, endpoint: str, *, timeout: float | None = None) -> None:
        """Start rebuilding the member at ``endpoint`` from the other members' data, without waiting (ChainFire
        only).
        """
        await self._caller.call(
            _ADMIN_REBUILD,
            b"",
            effect=Effect.WRITE,
            timeout=self._seconds(timeout),
            endpoint=self._parse(endpoint),
        )

    async def cluster_view(self, endpoint: str | None = None, *, timeout: float | None = None) -> types.ClusterView:
        """Return the members and their replication progress (ChainFire only; etcd responds with UNIMPLEMENTED).

        The result is the leader's view if the leader is reachable, and otherwise that of the responding member. With
        ``endpoint``, only that member is queried.
        """
        if endpoint is not None:
            body = await self._ask(endpoint, _ADMIN_MEMBERS, b"", timeout)
            return types.cluster_view(admin_pb2.MembersResponse.FromString(body))
        body = await self._read(_ADMIN_MEMBERS, b"", timeout, require_leader=False)
        seen = types.cluster_view(admin_pb2.MembersResponse.FromString(body))
        if seen.from_leader:
            return seen
        for url in (url for member in seen.members if member.id == seen.leader_id for url in member.client_urls):
            try:
                return await self.cluster_view(url, timeout=timeout)
            except ClientError:
                continue
        return seen

    async def hash_kv(self, endpoint: str, *, revision: int = 0, timeout: float | None = None) -> types.HashKv:
        """Return one member's hash of all keys at ``revision`` (0 for its latest), to compare with other members."""
        data = rpc_pb2.HashKVRequest(revision=revision).SerializeToString()
        answer = rpc_pb2.HashKVResponse.FromString(await self._ask(endpoint, _HASH_KV, data, timeout))
        return types.HashKv(types.header(answer.header), answer.hash, answer.compact_revision)

    async def snapshot(self, endpoint: str, *, timeout: float | None = None) -> AsyncIterator[types.SnapshotChunk]:
        """Yield a snapshot of one member in chunks. ``timeout`` applies to connecting and to each chunk."""
        async for body in self._caller.stream(_SNAPSHOT, b"", self._parse(endpoint), self._seconds(timeout)):
            chunk = rpc_pb2.SnapshotResponse.FromString(body)
            yield types.SnapshotChunk(chunk.remaining_bytes, chunk.blob)

    async def status(self, endpoint: str, *, timeout: float | None = None) -> types.Status:
        """Return the status of the member at ``endpoint``. The request is not retried."""
        body = await self._ask(endpoint, _STATUS, b"", timeout)
        return types.status(rpc_pb2.StatusResponse.FromString(body))

    async def health(self, endpoint: str, *, service: str = "", timeout: float | None = None) -> types.Health:
        """Run the gRPC health check on one server, without retries. Raises `ClientError` if it is unreachable."""
        data = health_pb2.HealthCheckRequest(service=service).SerializeToString()
        body = await self._ask(endpoint, _HEALTH, data, timeout)
        answer = health_pb2.HealthCheckResponse.FromString(body).status
        return {
            health_pb2.HealthCheckResponse.SERVING: types.Health.SERVING,
            health_pb2.HealthCheckResponse.NOT_SERVING: types.Health.NOT_SERVING,
        }.get(answer, types.Health.UNKNOWN)

    async def authenticate(self, name: str, password: str, *, timeout: float | None = None) -> None:
        """Log in now and send all later requests as this user. Refused if authentication is disabled."""
        as_user = login(self._caller, name, password)
        await as_user.credentials(self._seconds(timeout), must=True)
        self._caller.login = as_user

    async def alarms(self, *, timeout: float | None = None) -> tuple[types.Alarm, ...]:
        """Return the active alarms. On etcd this request goes through the Raft log and needs a quorum."""
        data = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET).SerializeToString()
        body = await self._read(_ALARM, data, timeout, require_leader=True)
        return types.alarms(rpc_pb2.AlarmResponse.FromString(body))

    async def move_leader(self, target_id: int, endpoint: str, *, timeout: float | None = None) -> types.Header:
        """Transfer leadership to a voting member and wait for completion. ``endpoint`` must be the current leader."""
        data = rpc_pb2.MoveLeaderRequest(targetID=target_id).SerializeToString()
        body = await self._caller.call(
            _MOVE_LEADER,
            data,
            effect=Effect.WRITE,
            timeout=self._seconds(timeout),
            endpoint=self._parse(endpoint),
        )
        return types.header(rpc_pb2.MoveLeaderResponse.FromString(body).header)

    async def _range(self, op: ops.Get, timeout: float | None) -> types.RangeResult:
        data = op.message().SerializeToString()
        body = await self._read(_RANGE, data, timeout, require_leader=not op.serializable)
        return types.range_result(rpc_pb2.RangeResponse.FromString(body))

    async def _read(self, path: str, data: bytes, timeout: float | None, *, require_leader: bool) -> bytes:
        return await self._caller.call(
            path, data, effect=Effect.READ, timeout=self._seconds(timeout), require_leader=require_leader
        )

    async def _write(self, path: str, data: bytes, timeout: float | None) -> bytes:
        return await self._caller.call(
            path, data, effect=Effect.WRITE, timeout=self._seconds(timeout), require_leader=True
        )

    async def _ask(self, endpoint: str, path: str, data: bytes, timeout: float | None) -> bytes:
        return await self._caller.call(
            path,
            data,
            effect=Effect.READ,
            timeout=self._seconds(timeout),
            endpoint=self._parse(endpoint),
        )

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else timeout


def _parse_member_list(body: bytes) -> types.MemberList:
    """Parse a member remove, update or promote response; all three have the layout of MemberListResponse."""
    return types.member_list(rpc_pb2.MemberListResponse.FromString(body))
