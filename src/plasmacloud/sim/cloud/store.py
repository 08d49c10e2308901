"""A store in memory: ChainFire's real key-value store and watch hub, without Raft, files or sockets.

It belongs to no event loop. A request executes in its caller, and leases expire when the store is next used.
`store_client` connects the real client to it.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.mvcc.events import Selection
from plasmacloud.chainfire.mvcc.range_query import range_end
from plasmacloud.chainfire.mvcc.slices import finish
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.mvcc.watch_hub import Watch
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode
from plasmacloud.sim.runtime.store import EmptyRecordStore

STORE_ID = 1
_MEMBER_ID = 1
_SKIP = "SkipRevisions"

Deliver = Callable[[bytes | None], None]
"""Receives a serialized WatchResponse, or None when the connection breaks."""


class Backup(NamedTuple):
    """The state of a store, as the method and body of each request that changed it."""

    store_id: int
    changes: tuple[tuple[str, bytes], ...]


class MemoryStore:
    """A store whose leases expire by ``clock``. The default clock stands still."""

    def __init__(self, clock: Callable[[], float] = float) -> None:
        self.clock = clock
        self.is_running = True
        self.boots = 0
        """The number of restarts. Each restart breaks all connections."""
        self.are_watches_stalled = False
        self.on_change: Callable[[str, bytes], None] = lambda _method, _body: None
        self._watches: dict[Watch, Deliver] = {}
        self._deadlines_s: dict[int, float] = {}
        self._last_lease_id = 0
        self._last_store_id = STORE_ID
        self.put_back(Backup(STORE_ID, ()))

    # Requests

    def execute(self, method: str, body: bytes) -> bytes:
        """Answer a unary call of the etcd API, such as ``Txn``. Raises `RpcRefusal`."""
        self.expire_leases()
        header = self.mvcc.header_field(self.mvcc.revision)
        match method:
            case "Range":
                return self.mvcc.range(rpc_pb2.RangeRequest.FromString(body))
            case "LeaseKeepAlive":
                lease_id = rpc_pb2.LeaseKeepAliveRequest.FromString(body).ID
                alive = rpc_pb2.LeaseKeepAliveResponse(ID=lease_id, TTL=self._renew(lease_id))
                return header + alive.SerializeToString()
            case "LeaseTimeToLive":
                return header + self._time_to_live(rpc_pb2.LeaseTimeToLiveRequest.FromString(body)).SerializeToString()
            case "Status":
                return header + rpc_pb2.StatusResponse(leader=_MEMBER_ID, version="chainfire").SerializeToString()
            case "MemberList" | "Alarm" | "Check":
                return header
            case "Members":
                raise RpcRefusal(StatusCode.UNIMPLEMENTED, "like etcd, this store does not describe its members")
            case "LeaseGrant":
                self._last_lease_id += 1  # An ID in the request overrides this one.
                body = rpc_pb2.LeaseGrantRequest(ID=self._last_lease_id).SerializeToString() + body
        return self._change(method, body)

    def records(self, prefix: str = "") -> dict[str, bytes]:
        """Return the values of the keys that start with ``prefix``."""
        request = rpc_pb2.RangeRequest(key=prefix.encode() or b"\0", range_end=prefix.encode() + b"\xff")
        response = rpc_pb2.RangeResponse.FromString(self.execute("Range", request.SerializeToString()))
        return {kv.key.decode(): kv.value for kv in response.kvs}

    def _change(self, method: str, body: bytes) -> bytes:
        mvcc, revision, reply = self.mvcc, self.mvcc.revision, b""
        match method:
            case "Put":
                reply = mvcc.put(rpc_pb2.PutRequest.FromString(body))
            case "DeleteRange":
                reply = mvcc.delete_range(rpc_pb2.DeleteRangeRequest.FromString(body))
            case "Txn":
                reply = mvcc.txn(rpc_pb2.TxnRequest.FromString(body))
                if mvcc.revision == revision:
                    return reply
            case "Compact":
                reply = mvcc.compact(rpc_pb2.CompactionRequest.FromString(body))
            case "LeaseGrant":
                grant = rpc_pb2.LeaseGrantRequest.FromString(body)
                reply = mvcc.grant(grant, len(self._changes))
                self._last_lease_id = max(self._last_lease_id, grant.ID)
                self._renew(grant.ID)
            case "LeaseRevoke":
                lease_id = rpc_pb2.LeaseRevokeRequest.FromString(body).ID
                reply = finish(mvcc.revoke_work(mvcc.leases.get(lease_id)))
                del self._deadlines_s[lease_id]
            case _:
                assert method == _SKIP, f"the store in memory does not implement {method}"
                mvcc.revision = mvcc.tip = mvcc.compact_revision = revision + int(body)
        self._changes.append((method, body))
        self.on_change(method, body)
        self._deliver_events()
        return reply

    # Leases

    @property
    def next_expiry_s(self) -> float:
        """The time at which the next lease expires unless it is renewed."""
        return min(self._deadlines_s.values(), default=math.inf) if self.is_running else math.inf

    def expire_leases(self, *, all_now: bool = False) -> None:
        """Revoke the leases whose time is up, or all of them."""
        while self._deadlines_s and (all_now or self.next_expiry_s <= self.clock()):
            lease_id = min(self._deadlines_s, key=self._deadlines_s.__getitem__)
            self._change("LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=lease_id).SerializeToString())

    def _renew(self, lease_id: int) -> int:
        if (lease := self.mvcc.leases.get(lease_id)) is None:
            return 0
        self._deadlines_s[lease_id] = self.clock() + lease.ttl_s
        return lease.ttl_s

    def _time_to_live(self, request: rpc_pb2.LeaseTimeToLiveRequest) -> rpc_pb2.LeaseTimeToLiveResponse:
        if (lease := self.mvcc.leases.get(request.ID)) is None:
            return rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        left_s, keys = int(self._deadlines_s[lease.id] - self.clock()), sorted(lease.keys) if request.keys else ()
        return rpc_pb2.LeaseTimeToLiveResponse(ID=lease.id, TTL=left_s, grantedTTL=lease.ttl_s, keys=keys)

    # Watches

    def open_watch(self, request: rpc_pb2.WatchCreateRequest, deliver: Deliver) -> Watch:
        selection = Selection(request.key, range_end(request.range_end), prev_kv=request.prev_kv)
        watch = Watch(selection, request.start_revision)
        self._watches[watch] = deliver
        self._respond(watch, rpc_pb2.WatchResponse(created=True).SerializeToString())
        self.mvcc.watches.open(watch)
        self._deliver_events()
        return watch

    def report_progress(self, watch: Watch) -> None:
        if watch in self._watches and not self.are_watches_stalled:
            self._respond(watch, b"")

    def close_watch(self, watch: Watch) -> None:
        if self._watches.pop(watch, None) is not None:
            self.mvcc.watches.close(watch)

    def _respond(self, watch: Watch, fields: bytes) -> None:
        self._watches[watch](self.mvcc.header_field(self.mvcc.revision) + fields)

    def _deliver_events(self) -> None:
        hub = self.mvcc.watches
        while not self.are_watches_stalled and (not hub.advance() or hub.has_ready):
            if (watch := hub.take()) is None or (batch := hub.read(watch)) is None:
                continue
            if batch.compacted:
                ended = rpc_pb2.WatchResponse(canceled=True, compact_revision=batch.compacted)
                self._respond(watch, ended.SerializeToString())
            elif batch.parts:
                self._respond(watch, b"".join(batch.parts))

    # Faults

    def stop(self) -> None:
        """Break all connections and refuse new ones. No lease expires until `start`."""
        self.is_running = False
        self.boots += 1
        for watch, deliver in list(self._watches.items()):
            self.close_watch(watch)
            deliver(None)

    def start(self) -> None:
        """Accept connections again, and give every lease its full TTL, as a new leader does."""
        self.is_running = True
        for lease_id in self._deadlines_s:
            self._renew(lease_id)

    def backup(self) -> Backup:
        return Backup(self.store_id, tuple(self._changes))

    def put_back(self, backup: Backup) -> None:
        """Restart with an earlier state, identity and revision, like machines that were reverted to a snapshot."""
        self.stop()
        self.store_id = backup.store_id
        self.mvcc = MvccStore(EmptyRecordStore(), cluster_id=backup.store_id, member_id=_MEMBER_ID)
        self._changes: list[tuple[str, bytes]] = []
        self._deadlines_s.clear()
        for change in backup.changes:
            self._change(*change)
        self.start()

    def restore(self, backup: Backup, *, bump_revision: int = 1_000_000_000) -> None:
        """Restart as a new cluster with an earlier state, which skips and compacts revisions as a real restore does."""
        self._last_store_id += 1
        skipped = [(_SKIP, b"%d" % (bump_revision + self.mvcc.revision))] if bump_revision else []
        self.put_back(Backup(self._last_store_id, (*backup.changes, *skipped)))
