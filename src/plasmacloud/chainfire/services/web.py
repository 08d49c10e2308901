"""The HTTP endpoints on a member's client port: health, version, metrics and etcd's JSON gateway.

Paths and formats are those of etcd 3.5; ``/livez`` and ``/readyz`` come from its later patch releases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from plasmacloud import __version__
from plasmacloud.base.metrics import CONTENT_TYPE, Metrics
from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED, USER_EMPTY
from plasmacloud.chainfire.replica.disk_space import Space
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.services.grpc_metrics import GrpcMetrics
from plasmacloud.chainfire.services.kv import API_VERSION, CLUSTER_VERSION
from plasmacloud.chainfire.services.metrics import MemberMetrics
from plasmacloud.raft_storage.record_store import RecordStore
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.rpc.gateway.gateway import Gateway
from plasmacloud.rpc.gateway.local_call import call_locally
from plasmacloud.rpc.proto import election_pb2, lock_pb2, rpc_pb2
from plasmacloud.rpc.server.server import Counters, Server
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.rpc.web import HttpRequest, HttpResponse, WebTable, json_response, text_response

_READ_TIMEOUT_S = 5.0
_RANGE: Final = "/etcdserverpb.KV/Range"
_AUTH_ERRORS: Final = (USER_EMPTY.message, PERMISSION_DENIED.message)

KV_PATHS: Final[Mapping[str, str]] = {
    "/v3/kv/range": _RANGE,
    "/v3/kv/put": "/etcdserverpb.KV/Put",
    "/v3/kv/deleterange": "/etcdserverpb.KV/DeleteRange",
    "/v3/kv/txn": "/etcdserverpb.KV/Txn",
    "/v3/kv/compaction": "/etcdserverpb.KV/Compact",
    "/v3/lease/grant": "/etcdserverpb.Lease/LeaseGrant",
    "/v3/lease/revoke": "/etcdserverpb.Lease/LeaseRevoke",
    "/v3/lease/timetolive": "/etcdserverpb.Lease/LeaseTimeToLive",
    "/v3/lease/leases": "/etcdserverpb.Lease/LeaseLeases",
    "/v3/kv/lease/revoke": "/etcdserverpb.Lease/LeaseRevoke",
    "/v3/kv/lease/timetolive": "/etcdserverpb.Lease/LeaseTimeToLive",
    "/v3/kv/lease/leases": "/etcdserverpb.Lease/LeaseLeases",
    "/v3/cluster/member/add": "/etcdserverpb.Cluster/MemberAdd",
    "/v3/cluster/member/remove": "/etcdserverpb.Cluster/MemberRemove",
    "/v3/cluster/member/update": "/etcdserverpb.Cluster/MemberUpdate",
    "/v3/cluster/member/list": "/etcdserverpb.Cluster/MemberList",
    "/v3/cluster/member/promote": "/etcdserverpb.Cluster/MemberPromote",
    "/v3/auth/status": "/etcdserverpb.Auth/AuthStatus",
    "/v3/auth/authenticate": "/etcdserverpb.Auth/Authenticate",
    **{f"/v3/auth/{name}": f"/etcdserverpb.Auth/Auth{name.capitalize()}" for name in ("enable", "disable")},
    **{
        f"/v3/auth/user/{name}": f"/etcdserverpb.Auth/User{method}"
        for name, method in {
            "add": "Add",
            "get": "Get",
            "list": "List",
            "delete": "Delete",
            "changepw": "ChangePassword",
            "grant": "GrantRole",
            "revoke": "RevokeRole",
        }.items()
    },
    **{
        f"/v3/auth/role/{name}": f"/etcdserverpb.Auth/Role{method}"
        for name, method in {
            "add": "Add",
            "get": "Get",
            "list": "List",
            "delete": "Delete",
            "grant": "GrantPermission",
            "revoke": "RevokePermission",
        }.items()
    },
    "/v3/maintenance/status": "/etcdserverpb.Maintenance/Status",
    "/v3/maintenance/alarm": "/etcdserverpb.Maintenance/Alarm",
    "/v3/maintenance/defragment": "/etcdserverpb.Maintenance/Defragment",
    "/v3/maintenance/hash": "/etcdserverpb.Maintenance/HashKV",
    "/v3/maintenance/hashkv": "/etcdserverpb.Maintenance/HashKV",
    "/v3/maintenance/transfer-leadership": "/etcdserverpb.Maintenance/MoveLeader",
}
"""The unary methods of etcd's gateway that are served."""

STREAM_PATHS: Final[Mapping[str, str]] = {
    "/v3/watch": "/etcdserverpb.Watch/Watch",
    "/v3/lease/keepalive": "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3/maintenance/snapshot": "/etcdserverpb.Maintenance/Snapshot",
}


def _concurrency_paths(service: str, *methods: str) -> dict[str, str]:
    """Return the gateway paths for methods of etcd's Lock or Election service."""
    name = service.lower()
    return {f"/v3/{name}/{method.lower()}": f"/v3{name}pb.{service}/{method}" for method in methods}


LOCK_PATHS: Final = _concurrency_paths("Lock", "Lock", "Unlock")
ELECTION_PATHS: Final = _concurrency_paths("Election", "Campaign", "Proclaim", "Leader", "Resign")
OBSERVE_PATHS: Final = _concurrency_paths("Election", "Observe")
_BLOCKING_PATHS: Final = frozenset(
    _concurrency_paths("Lock", "Lock") | _concurrency_paths("Election", "Campaign", "Observe")
)
"""The paths that block until it is the caller's turn."""

MISSING_PATHS: Final[Mapping[str, str]] = {
    "/v3/maintenance/downgrade": "/etcdserverpb.Maintenance/Downgrade",
}
"""The etcd methods that this version lacks. The gateway reports them by name as unimplemented, as gRPC does."""

Check = Callable[[], Awaitable[None]]


def member_web(
    table: ServiceTable, replica: Replica, store: RecordStore, wal: Wal, server: Callable[[], Server | None]
) -> MemberWeb:
    """Build a member's HTTP handlers. ``server`` returns the server that will serve them."""

    def totals() -> tuple[Counters, int]:
        serving = server()
        return (serving.totals(), len(serving.connections)) if serving is not None else (Counters(), 0)

    def size_bytes() -> tuple[int, int]:
        return store.size_bytes(), store.in_use_bytes()

    metrics = MemberMetrics(replica, wal.metrics, size_bytes=size_bytes, totals=totals)
    return MemberWeb(table, replica, metrics, server)


class MemberWeb:
    """A member's HTTP handlers."""

    def __init__(
        self, table: ServiceTable, replica: Replica, metrics: MemberMetrics, server: Callable[[], Server | None]
    ) -> None:
        """Create the handlers. ``table`` holds the gRPC services that the gateway and the health checks call."""
        self._server = server
        self._table = table
        self._replica = replica
        self._metrics = Metrics(metrics.collect, GrpcMetrics(table, server).collect)

    def monitoring_pages(self) -> WebTable:
        """Return the routes for metrics and health checks, which reveal and change no data."""
        web = WebTable()
        web.get("/health", self._health)
        alive: dict[str, Check] = {"serializable_read": lambda: self._read(serializable=True)}
        ready: dict[str, Check] = {
            **alive,
            "linearizable_read": lambda: self._read(serializable=False),
            "data_corruption": self._is_sound,
            "non_learner": self._is_voter,
        }
        for path, checks in (("/livez", alive), ("/readyz", ready)):
            web.get(path, self._checks(checks))
            for name, check in checks.items():
                web.get(f"{path}/{name}", self._checks({name: check}))
        web.get("/version", self._version)
        web.get("/metrics", self._render)
        return web

    def pages(self) -> WebTable:
        """Return the table of all HTTP routes."""
        web = self.monitoring_pages()
        gateway = Gateway(self._table, web)
        gateway.bind(KV_PATHS, rpc_pb2.DESCRIPTOR)
        gateway.bind_streams(STREAM_PATHS, rpc_pb2.DESCRIPTOR, self._server)
        gateway.bind(LOCK_PATHS, lock_pb2.DESCRIPTOR)
        gateway.bind(ELECTION_PATHS, election_pb2.DESCRIPTOR)
        web.patient = set(_BLOCKING_PATHS)
        gateway.bind_streams(OBSERVE_PATHS, election_pb2.DESCRIPTOR, self._server)
        gateway.bind_missing(MISSING_PATHS)
        return web

    async def _health(self, request: HttpRequest) -> HttpResponse:
        serializable = request.parameters().get("serializable") == ["true"]
        reason, space = "", self._replica.space
        # Like etcd's alarm, but while the cluster accepts writes, only a member that is short of space reports it.
        alarm = space.blocked or space.own is not Space.ENOUGH
        if alarm and "NOSPACE" not in request.parameters().get("exclude", []):
            reason = "ALARM NOSPACE"
        elif self._replica.state_check.is_corrupt and "CORRUPT" not in request.parameters().get("exclude", []):
            reason = "ALARM CORRUPT"
        elif not self._replica.leader_id and not serializable:
            reason = "RAFT NO LEADER"
        else:
            try:
                await self._read(serializable=serializable)
            except RpcError as error:
                reason = f"{'' if serializable else 'Q'}GET ERROR:{error.message}"
        answer = {"health": "false" if reason else "true", "reason": reason}
        return json_response(answer, 503 if reason else 200)

    def _checks(self, checks: Mapping[str, Check]) -> Callable[[HttpRequest], Awaitable[HttpResponse]]:
        async def answer(request: HttpRequest) -> HttpResponse:
            lines = []
            failed = False
            excluded = request.parameters().get("exclude", [])
            for name, check in checks.items():
                if name in excluded:
                    continue
                try:
                    await check()
                    lines.append(f"[+]{name} ok")
                except RpcError as error:
                    failed = True
                    lines.append(f"[-]{name} failed: {error.message}")
            if failed or "verbose" in request.parameters():
                return text_response(503 if failed else 200, "\n".join([*lines, "failed" if failed else "ok"]))
            return text_response(200, "ok")

        return answer

    async def _is_sound(self) -> None:
        if self._replica.state_check.is_corrupt:
            raise RpcError(StatusCode.DATA_LOSS, "alarm activated: CORRUPT")

    async def _is_voter(self) -> None:
        member = self._replica.cluster.get(self._replica.member_id)
        if member is None or member.is_learner:
            raise RpcError(StatusCode.UNAVAILABLE, "not supported for learner")

    async def _read(self, *, serializable: bool) -> None:
        """Read a key that need not exist. Raises `RpcError`."""
        body = rpc_pb2.RangeRequest(key=b"\0", keys_only=True, serializable=serializable).SerializeToString()
        metadata: list[tuple[str, bytes | str]] = [] if serializable else [("hasleader", "true")]
        try:
            async with asyncio.timeout(_READ_TIMEOUT_S):
                await call_locally(self._table, _RANGE, body, metadata=metadata, shed=False)
        except RpcError as error:
            if error.message not in _AUTH_ERRORS:  # an authentication error shows that the member is serving
                raise
        except TimeoutError:
            raise RpcError(StatusCode.DEADLINE_EXCEEDED, "the health check read timed out") from None

    async def _version(self, _: HttpRequest) -> HttpResponse:
        """Report the versions. Clients parse etcd's two as digits and dots; a cluster version has patch level 0."""
        return json_response({"etcdserver": API_VERSION, "etcdcluster": CLUSTER_VERSION, "plasmacloud": __version__})

    async def _render(self, _: HttpRequest) -> HttpResponse:
        if not self._metrics.loaded:
            await asyncio.to_thread(self._metrics.load)
        return HttpResponse(200, self._metrics.render(), CONTENT_TYPE)
