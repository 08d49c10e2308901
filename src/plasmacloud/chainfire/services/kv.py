"""The etcd v3 ``KV`` and ``Maintenance`` services: thin handlers in front of the replica and the store.

Unsupported features are answered with UNIMPLEMENTED and named, never with an empty success.
"""

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol

from plasmacloud import __version__
from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.auth.request_checks import check_txn
from plasmacloud.chainfire.client_limits import ClientLimits
from plasmacloud.chainfire.mvcc.encoding import plain_get
from plasmacloud.chainfire.mvcc.errors import COMPACTED, RefusalKind
from plasmacloud.chainfire.mvcc.hashing import StateHash
from plasmacloud.chainfire.mvcc.plain_txn import MAX_PLAIN_OPS, plain_txn
from plasmacloud.chainfire.mvcc.slices import SLICE_KEYS
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.replica.corruption_check import CorruptionCheck
from plasmacloud.chainfire.replica.disk_space import DiskSpace
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import NO_SPACE, TOO_MANY_REQUESTS, Waiter
from plasmacloud.chainfire.services.auth_check import Access
from plasmacloud.chainfire.services.cluster import parse
from plasmacloud.chainfire.services.linearizable import LinearizableRead
from plasmacloud.chainfire.services.long_reads import LongReads, query_work
from plasmacloud.chainfire.services.validate import (
    RpcRefusal,
    check_write,
    is_read_only,
    is_serializable,
    validate_range,
    validate_txn,
)
from plasmacloud.chainfire.snapshots.flow import CLIENT_PREFIX
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.raft.raft import Raft
from plasmacloud.raft_storage.wal_errors import DiskFull, write_error
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.server.routes import Call, Shedding
from plasmacloud.rpc.server.service import ServiceTable, StreamCall
from plasmacloud.rpc.status import NOTHING_CHANGED, RpcError, StatusCode

API_VERSION = "3.5.13"
"""The etcd release whose API is implemented. Clients choose features by it, and many parse only digits and dots.

It is the first release whose watch progress notifications behave like ours: ordered with the events, and sent even
without events. Kubernetes requires at least this version.
"""
CLUSTER_VERSION = f"{API_VERSION.rpartition('.')[0]}.0"
"""The same as etcd reports its cluster version and its storage version: with patch level 0."""

_BLOB_BYTES = 64 * 1024
_SNAPSHOT_S = 300.0
"""The timeout for creating a snapshot. The state is not pinned for longer either (`StateStore.pin`)."""
_COMPACTION_POLL_S = 0.02

NOT_LEADER = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: not leader")
BAD_TRANSFEREE = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
TRANSFER_TIMED_OUT = RefusalKind(StatusCode.UNAVAILABLE, "etcdserver: request timed out, leader transfer took too long")


log = get_logger("chainfire")


class KvService:
    """A member's implementation of ``etcdserverpb.KV``."""

    def __init__(self, replica: Replica, access: Access | None = None, limits: ClientLimits | None = None) -> None:
        self._replica = replica
        self._store: MvccStore = replica.machine.store
        self._users = replica.machine.users
        self._access = access or Access(replica)
        self._loop = asyncio.get_running_loop()
        self._long_reads = LongReads(self._loop)
        limits = limits or ClientLimits()
        self._max_bytes = limits.max_request_bytes
        self._max_ops = limits.max_txn_ops

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        writes = Shedding(self._replica.requests.sheds_command, TOO_MANY_REQUESTS)
        table.unary(
            "/etcdserverpb.KV/Range", self._range, Shedding(self._replica.requests.sheds_read, TOO_MANY_REQUESTS)
        )
        table.unary("/etcdserverpb.KV/Txn", self._txn, writes)  # shed as a write: it is not parsed yet
        for path, kind in (
            ("Put", CommandKind.PUT),
            ("DeleteRange", CommandKind.DELETE_RANGE),
        ):
            table.unary(f"/etcdserverpb.KV/{path}", partial(self._command, kind), writes)
        table.unary("/etcdserverpb.KV/Compact", self._compact, writes)

    def _command(self, kind: CommandKind, call: Call, body: bytes, waiter: Waiter | None = None) -> None:
        try:
            check_write(kind, body, self._max_bytes)
            sender = self._access.sender(call) if self._users.enabled else b""
        except RpcRefusal as refusal:
            call.fail(refusal.code, refusal.message)
            return
        if not refused_for_space(self._replica, kind, body, call):
            self._replica.submit(kind, body, waiter or call, sender)

    def _compact(self, call: Call, body: bytes) -> None:
        """Compact the history. With ``physical``, reply only once this member has removed the records."""
        request = parse(rpc_pb2.CompactionRequest, body)
        waiter = _Removed(call, self._store, self._loop, request.revision) if request.physical else None
        self._command(CommandKind.COMPACT, call, body, waiter)

    def _range(self, call: Call, body: bytes) -> None:
        if key := plain_get(body):  # always valid
            self._replica.read(_PlainGet(self, call, key))
            return
        try:
            request = validate_range(body)
            if request.serializable:
                self._serve_range(call, request)
                return
        except RpcRefusal as refusal:
            call.fail(refusal.code, refusal.message)
            return
        self._replica.read(LinearizableRead(call, partial(self._serve_range, call, request)))

    def _txn(self, call: Call, body: bytes) -> None:
        try:
            if self._max_ops >= MAX_PLAIN_OPS and plain_txn(body) is not None:  # always valid
                self._write_txn(call, body)
                return
            request = validate_txn(body, self._max_bytes, self._max_ops)
            if not is_read_only(request):
                self._write_txn(call, body)
                return
            if is_serializable(request):
                self._serve_txn(call, request)
                return
        except RpcRefusal as refusal:
            call.fail(refusal.code, refusal.message)
            return
        self._replica.read(LinearizableRead(call, partial(self._serve_txn, call, request)))

    def _write_txn(self, call: Call, body: bytes) -> None:
        """Submit a transaction that writes. Raises `RpcRefusal` for an invalid token."""
        sender = self._access.sender(call) if self._users.enabled else b""
        if not refused_for_space(self._replica, CommandKind.TXN, body, call):
            self._replica.submit(CommandKind.TXN, body, call, sender)

    def _serve_txn(self, call: Call, request: rpc_pb2.TxnRequest) -> None:
        """Answer a transaction that only reads. Raises `RpcRefusal`."""
        if call.congested:
            call.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
            return
        if self._users.enabled:
            check_txn(self._users, self._store.leases, self._access.identify(call), request)
        work = self._store.read_txn_work(request)
        left = SLICE_KEYS
        try:
            while left > 0:
                left -= next(work)
        except StopIteration as done:
            call.reply(done.value)
        else:
            self._long_reads.add(call, work)

    def _serve_range(self, call: Call, request: rpc_pb2.RangeRequest) -> None:
        """Answer now if it is quick, else in slices between which heartbeats are served. Raises `RpcRefusal`."""
        if call.congested:
            call.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
            return
        if self._users.enabled:
            self._users.check_read(self._access.identify(call), request.key, request.range_end)
        answer = self._store.begin_range(request)
        if isinstance(answer, bytes):
            call.reply(answer)
        else:
            self._long_reads.add(call, query_work(answer))

    def serve_get(self, call: Call, key: bytes) -> None:
        """Answer a `plain_get`. Raises `RpcRefusal`."""
        if call.congested:
            call.fail(StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
            return
        if self._users.enabled:
            self._users.check_read(self._access.identify(call), key, b"")
        call.reply(self._store.get_plain(key))


class _PlainGet:
    """A `LinearizableRead` of one key, which needs neither a parsed request nor a closure."""

    __slots__ = ("_call", "_key", "_service")

    def __init__(self, service: KvService, call: Call, key: bytes) -> None:
        self._service = service
        self._call = call
        self._key = key

    def run(self) -> None:
        call = self._call
        try:
            if not call.done:
                self._service.serve_get(call, self._key)
        except RpcRefusal as refusal:
            call.fail(refusal.code, refusal.message)
        except Exception as error:  # noqa: BLE001 - fail only this call, not the replica
            call.fail_with(error)

    def fail(self, code: StatusCode, message: str) -> None:
        self._call.fail(code, message)


def refused_for_space(replica: Replica, kind: CommandKind, body: bytes, call: Call) -> bool:
    """Fail the call and return True if there is no space, adding that nothing was executed, which etcd omits."""
    if not replica.space.refuses(kind, body):
        return False
    call.fail(StatusCode.RESOURCE_EXHAUSTED, NO_SPACE, NOTHING_CHANGED)
    return True


class _Removed:
    """A waiter that answers a physical compaction once this member has removed the records."""

    def __init__(self, call: Call, store: MvccStore, loop: asyncio.AbstractEventLoop, revision: int) -> None:
        self._call = call
        self._store = store
        self._loop = loop
        self._revision = revision

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, body: bytes) -> None:
        if self._call.done:  # the client has gone
            return
        if self._store.has_removed(self._revision):  # do not wait for later compactions
            self._call.reply(body)
        else:
            self._loop.call_later(_COMPACTION_POLL_S, self.reply, body)

    def fail(self, code: StatusCode, message: str) -> None:
        self._call.fail(code, message)


class MaintenanceHost(Protocol):
    """The part of the replica that `MaintenanceService` uses."""

    @property
    def member_id(self) -> int: ...

    @property
    def machine(self) -> StateMachine: ...

    @property
    def raft(self) -> Raft: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def reachable_leader_id(self) -> int: ...

    @property
    def space(self) -> DiskSpace: ...

    @property
    def state_check(self) -> CorruptionCheck: ...

    async def hand_over(self, target: int, timeout: float) -> bool:
        """Transfer leadership; True when another member leads before the timeout (seconds)."""


class MaintenanceService:
    """A member's implementation of ``etcdserverpb.Maintenance``."""

    def __init__(
        self,
        host: MaintenanceHost,
        *,
        size_bytes: Callable[[], tuple[int, int]],
        hand_over_timeout_s: float,
        make_snapshot: Callable[[Path], Awaitable[object]],
        directory: Path,
        defragment: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create the service.

        ``size_bytes`` returns the allocated and used bytes of the applied state. ``make_snapshot`` writes a snapshot of
        the current state to a file, and ``directory`` is the place for such files. ``defragment`` rewrites the
        state file without its free pages.
        """
        self._host = host
        self._size_bytes = size_bytes
        self._make_snapshot = make_snapshot
        self._directory = directory
        self._rewrite_state = defragment
        self._hand_over_timeout_s = hand_over_timeout_s
        # One at a time: a snapshot occupies a worker thread that checkpoints need too, and a hash takes a slice of
        # every event loop iteration.
        self._making_snapshot = asyncio.Lock()
        self._hashing = asyncio.Lock()

    def register(self, table: ServiceTable) -> None:
        """Register the service's RPCs."""
        table.unary("/etcdserverpb.Maintenance/Status", self._status)
        table.unary("/etcdserverpb.Maintenance/Alarm", self._alarm)
        table.unary_async("/etcdserverpb.Maintenance/Hash", self._hash)
        table.unary_async("/etcdserverpb.Maintenance/HashKV", self._hash_kv)
        table.unary_async("/etcdserverpb.Maintenance/MoveLeader", self._move_leader)
        table.stream("/etcdserverpb.Maintenance/Snapshot", self._snapshot)
        table.unary_async("/etcdserverpb.Maintenance/Defragment", self._defragment)

    def _header(self) -> rpc_pb2.ResponseHeader:
        host = self._host
        return rpc_pb2.ResponseHeader(
            cluster_id=host.machine.cluster.cluster_id,
            member_id=host.member_id,
            revision=host.machine.store.revision,
            raft_term=host.machine.applied_term,
        )

    async def _snapshot(self, call: StreamCall) -> None:
        """Stream a snapshot file in chunks, as fast as the client reads them."""
        async for body in call:
            parse(rpc_pb2.SnapshotRequest, body)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(_SNAPSHOT_S):
                file = await self._one_snapshot()
        except TimeoutError:
            raise RpcError(
                StatusCode.UNAVAILABLE, f"chainfire: writing the snapshot timed out after {_SNAPSHOT_S:g} s"
            ) from None
        except DiskFull as error:
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"chainfire: no space for a snapshot: {error}") from error
        except (StorageError, OSError) as error:
            raise RpcError(StatusCode.UNAVAILABLE, f"chainfire: cannot create a snapshot: {error}") from error
        with file:
            remaining = os.fstat(file.fileno()).st_size
            while remaining:
                blob = await loop.run_in_executor(None, file.read, _BLOB_BYTES)
                remaining -= len(blob)
                reply = rpc_pb2.SnapshotResponse(header=self._header(), remaining_bytes=remaining, blob=blob)
                await call.send(reply.SerializeToString())

    async def _one_snapshot(self) -> BinaryIO:
        """Create one snapshot at a time. An abandoned one still blocks the next, because its thread keeps running."""
        await self._making_snapshot.acquire()
        making = asyncio.get_running_loop().create_task(self._snapshot_file())
        making.add_done_callback(lambda _: self._making_snapshot.release())
        try:
            return await asyncio.shield(making)
        except asyncio.CancelledError:
            making.add_done_callback(_unwanted)
            raise

    async def _snapshot_file(self) -> BinaryIO:
        """Create a snapshot of the current state and unlink the open file, so that nothing is left behind."""
        with tempfile.TemporaryDirectory(dir=self._directory, prefix=CLIENT_PREFIX) as directory:
            path = Path(directory) / "snapshot"
            try:
                await self._make_snapshot(path)
                return path.open("rb")
            except OSError as error:
                raise write_error(f"writing a snapshot in {self._directory}", error) from error

    def _status(self, call: Call, body: bytes) -> None:
        parse(rpc_pb2.StatusRequest, body)
        host, raft = self._host, self._host.raft
        allocated, in_use = self._size_bytes()
        member = host.machine.cluster.get(host.member_id)
        errors = [] if host.reachable_leader_id else ["etcdserver: no leader"]
        if member is None:
            errors.append("chainfire: not a member of the cluster")
        errors += [f"memberID:{short} alarm:NOSPACE " for short in host.space.members()]  # as etcd prints an alarm
        errors += [f"memberID:{corrupt} alarm:CORRUPT " for corrupt in host.state_check.members()]
        reply = rpc_pb2.StatusResponse(
            header=self._header(),
            version=API_VERSION,
            plasmacloudVersion=__version__,
            dbSize=allocated,
            dbSizeInUse=in_use,
            dbSizeQuota=host.space.quota.limit_bytes,
            storageVersion=CLUSTER_VERSION,
            downgradeInfo=rpc_pb2.DowngradeInfo(enabled=False),
            leader=host.reachable_leader_id,
            raftIndex=raft.commit,
            raftTerm=raft.term,
            raftAppliedIndex=host.machine.applied_index,
            errors=errors,
            isLearner=member is not None and member.is_learner,
            clusterVersion=host.machine.cluster.version,
        )
        call.reply(reply.SerializeToString())

    def _alarm(self, call: Call, body: bytes) -> None:
        """List the NOSPACE and CORRUPT alarms. They clear automatically and cannot be raised or cleared by hand.

        As in etcd, member 0 is reported as corrupt if the members' data differs and the faulty one is unknown.
        """
        request = parse(rpc_pb2.AlarmRequest, body)
        if request.action == rpc_pb2.AlarmRequest.ACTIVATE:
            _unimplemented("manually raised alarms", call, body)
            return
        alarms = [
            rpc_pb2.AlarmMember(memberID=member, alarm=kind)
            for kind, members in (
                (rpc_pb2.NOSPACE, self._host.space.members()),
                (rpc_pb2.CORRUPT, self._host.state_check.members()),
            )
            for member in members
            if request.action == rpc_pb2.AlarmRequest.GET and request.alarm in (rpc_pb2.NONE, kind)
        ]
        call.reply(rpc_pb2.AlarmResponse(header=self._header(), alarms=alarms).SerializeToString())

    async def _defragment(self, call: Call, body: bytes) -> bytes:
        """Return the free pages of this member's state file to the file system. Unlike in etcd, it keeps serving."""
        parse(rpc_pb2.DefragmentRequest, body)
        if self._rewrite_state is None:
            raise RpcError(StatusCode.UNIMPLEMENTED, "chainfire: this member has no state file to defragment")
        before, _ = self._size_bytes()
        try:
            await self._rewrite_state()
        except DiskFull as error:
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"chainfire: no space to defragment: {error}") from error
        except StorageError as error:
            raise RpcError(StatusCode.UNAVAILABLE, f"chainfire: cannot defragment: {error}") from error
        log.info("state file defragmented", bytes_before=before, bytes_after=self._size_bytes()[0])
        return rpc_pb2.DefragmentResponse(header=self._header()).SerializeToString()

    async def _hash(self, call: Call, body: bytes) -> bytes:
        """Return a hash of the logical state. etcd hashes its database file, but ours differ between members."""
        parse(rpc_pb2.HashRequest, body)
        header = self._header()
        whole = await self._compute_hash(0)
        return rpc_pb2.HashResponse(header=header, hash=_uint32(whole)).SerializeToString()

    async def _hash_kv(self, call: Call, body: bytes) -> bytes:
        """Return a hash that is equal on all members at the same revision. It differs from etcd's value."""
        revision = parse(rpc_pb2.HashKVRequest, body).revision
        header = self._header()
        if 0 < revision <= self._host.machine.store.compact_revision:
            raise RpcError(*COMPACTED)
        whole = await self._compute_hash(max(0, revision))
        reply = rpc_pb2.HashKVResponse(
            header=header, hash=_uint32(whole), compact_revision=whole.compact_revision, hash_revision=whole.revision
        )
        return reply.SerializeToString()

    async def _compute_hash(self, revision: int) -> StateHash:
        """Compute a state hash in slices, so that other work continues."""
        async with self._hashing:
            return await self._hash_now(revision)

    async def _hash_now(self, revision: int) -> StateHash:
        try:
            whole = StateHash(self._host.machine.store, revision)
        except RpcRefusal as refusal:
            raise RpcError(refusal.code, refusal.message) from None
        try:
            done = whole.step()
            while not done:
                await asyncio.sleep(0)
                done = whole.step()
        finally:
            whole.close()
        return whole

    async def _move_leader(self, call: Call, body: bytes) -> bytes:
        request = parse(rpc_pb2.MoveLeaderRequest, body)
        host = self._host
        if not host.is_leader:
            raise RpcError(*NOT_LEADER)
        if request.targetID not in host.raft.conf.voters:
            raise RpcError(*BAD_TRANSFEREE)
        already_there = request.targetID == host.member_id
        if not already_there and not await host.hand_over(request.targetID, self._hand_over_timeout_s):
            raise RpcError(*TRANSFER_TIMED_OUT)
        return rpc_pb2.MoveLeaderResponse(header=self._header()).SerializeToString()


def _unwanted(making: "asyncio.Task[BinaryIO]") -> None:
    if not making.cancelled() and making.exception() is None:
        making.result().close()


def _uint32(whole: StateHash) -> int:
    return int.from_bytes(whole.digest()[:4], "big")


def _unimplemented(what: str, call: Call, _body: bytes) -> None:
    call.fail(StatusCode.UNIMPLEMENTED, f"chainfire: {what} are not supported by this version")
