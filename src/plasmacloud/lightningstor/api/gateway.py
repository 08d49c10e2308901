"""The request pipeline: admission, handler, then metrics and audit log."""

import itertools
import secrets
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from plasmacloud.base.files.machine_roster import roster_of
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import CONTENT_TYPE
from plasmacloud.base.release_levels import LevelError
from plasmacloud.base.shared_budget import SharedBudget
from plasmacloud.client import ClientError, OutcomeUnknown
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.writer import UNRECORDED, Audit
from plasmacloud.common.s3_protocol.documents import document, fields
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import sts
from plasmacloud.lightningstor.api.admission import S3Admission, load
from plasmacloud.lightningstor.api.request import S3Backend, S3Request
from plasmacloud.lightningstor.api.routes import S3Route
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.health import object_health
from plasmacloud.lightningstor.http.exchange import Exchange, Response
from plasmacloud.lightningstor.http.message_head import HeadTooLarge
from plasmacloud.lightningstor.metadata.limits import check_hold
from plasmacloud.lightningstor.records import Hold
from plasmacloud.lightningstor.rules.cors import cors_headers

MOST_REQUESTS: Final = 640
"""One user gets four fifths of these."""
_LIVE: Final = ("/livez", "/minio/health/live")
_CLUSTER: Final = "/minio/health/cluster"
_READ: Final = "/minio/health/cluster/read"
_OWN: Final = frozenset({*_LIVE, "/readyz", "/minio/health/ready", _CLUSTER, _READ, "/metrics"})

log = get_logger("s3")


class S3Gateway:
    """Serves S3 requests.

    ``answered`` counts responses by action and status. ``log_objects`` logs every request, not only bucket changes.
    """

    def __init__(self, backend: S3Backend, audit: Audit, metrics: Callable[[], bytes], *, log_objects: bool) -> None:
        self.answered: Counter[tuple[str, int]] = Counter()
        self._backend = backend
        self._admission = S3Admission()
        self._audit = audit
        self._metrics = metrics
        self._log_objects = log_objects
        self._at_work, self._places = 0, SharedBudget(MOST_REQUESTS)
        self._ids = itertools.count(secrets.randbits(63))

    async def handle(self, http: Exchange) -> None:
        """Serve one request. Any failure before the status line is sent becomes an S3 error document."""
        request, why = S3Request(http, self._backend, f"{next(self._ids):016x}"), ""
        holders: list[str] = []  # the user whose place this request takes, once it is admitted
        self._at_work += 1
        try:
            try:
                answer = await self._answer(request, holders)
            except Exception as failure:  # noqa: BLE001 - logged there
                error, path = _as_s3_error(request, failure), http.target.partition("?")[0]
                told = fields(Code=error.code, Message=str(error), Resource=path, RequestId=request.id)
                answer, why = request.xml("Error", told, status=error.status, headers=error.headers), error.code
                if http.method == "POST" and path == "/" and not request.host_bucket:
                    answer = sts.refusal(request, error)
            self._record(request, answer.status, why)
            await http.answer(answer)
        except S3Error as error:
            log.error(
                "response aborted while sending its body",
                bucket=request.bucket_name,
                key=request.key,
                problem=str(error),
            )
        finally:
            self._at_work -= 1
            for user in holders:
                self._places.give_back(user)

    async def _answer(self, request: S3Request, holders: list[str]) -> Response:
        http = request.http
        if "authorization" not in request.headers and not request.host_bucket:
            path, _, query = http.target.partition("?")
            if path in _OWN and (not query or (path.startswith("/minio/") and "Signature" not in query)):
                return await self._about_itself(request, path, maintenance="maintenance=true" in query.split("&"))
        if self._backend.peers.layout.catalog.hold is Hold.LOST:  # an empty listing would make sync tools delete
            await self._check_hold(Hold.LOST)
        if self._at_work > MOST_REQUESTS:
            raise S3Error("SlowDown", f"the server is at its limit of {MOST_REQUESTS} requests", {"Retry-After": "1"})
        request.read_target()
        if http.method == "OPTIONS":
            await load(request, "")
            return _preflight(request)
        route = await self._admission.admit(request)
        if not self._places.take(user := request.user):
            raise S3Error("SlowDown", "this user has too many requests in progress", {"Retry-After": "1"})
        holders.append(user)
        # An anonymous CreateBucket is always denied by its handler, and must not cause writes to the store.
        if (
            request.key
            or request.action == "PutObject"  # A replication report changes no setting.
            or http.method not in ("PUT", "DELETE")
            or (request.caller is None and request.action == "CreateBucket")
        ):
            return await route.answer(request)
        return await self._change_bucket(request, route)

    async def _change_bucket(self, request: S3Request, route: S3Route) -> Response:
        """Execute a change between its intent and its audit entry. If its outcome is unknown, the intent stays."""
        intent = await self._audit.begin(_event(request, ""))
        try:
            answer = await route.answer(request)
        except S3Error as error:
            if error.code != "InternalError":
                await self._audit.withdraw(intent)
            raise
        if not await self._audit.record_change(_event(request, ""), intent):
            raise S3Error("InternalError", UNRECORDED)
        return answer

    async def _about_itself(self, request: S3Request, path: str, *, maintenance: bool) -> Response:
        """Answer for metrics and health. With ``maintenance``, the question is whether this server may be stopped."""
        if path == "/metrics":
            tls = request.http.stream.transport.get_extra_info("ssl_object")
            if not roster_of(None).admits(tls and tls.getpeercert(binary_form=True)):
                raise S3Error(
                    "AccessDenied", "only the cluster's machines may read this page; scrape port 7350 instead"
                )
            return request.reply(200, {"Content-Type": CONTENT_TYPE}, self._metrics())
        layout, copies = self._backend.peers.layout, self._backend.blobs.copies
        if path not in _LIVE:
            await self._check_hold(*(Hold if path == _CLUSTER else [Hold.LOST]))
            offline = {disk.server for disk in layout.disks.values() if disk.id not in layout.free_bytes}
            if len(offline) >= copies if path == _READ else not self._backend.blobs.has_machines():
                raise S3Error(
                    "ServiceUnavailable", f"too few servers are online for {'reads' if path == _READ else 'writes'}"
                )
        if maintenance and not object_health(layout).safe:
            raise S3Error("PreconditionFailed", object_health(layout).sentence)
        return request.reply(200, {"Content-Type": "text/plain", "X-Minio-Write-Quorum": str(copies // 2 + 1)}, b"ok\n")

    async def _check_hold(self, *holds: Hold) -> None:
        state = records.decode_state((await self._backend.catalog.client.get(records.CATALOG)).first)
        if state.hold in holds:
            check_hold(state)

    def _record(self, request: S3Request, status: int, why: str) -> None:
        self.answered[request.action, status] += 1
        if not (status == 403 or (self._log_objects and request.action)):
            return
        event = _event(request, why)
        if self._log_objects:
            log.info("request", what=event.what, key=request.key, status=status, user=event.who, address=event.address)
        if status == 403:
            self._audit.record_refusal(event)


def _event(request: S3Request, why: str) -> Event:
    return Event(
        at_s=time.time(),
        service="s3",
        who=request.user,
        what=f"s3:{request.action or request.http.method} {request.bucket_name[:63]}",
        outcome=AuditOutcome.REFUSED if why else AuditOutcome.DONE,
        address=_address(request),
        why=why,
        token_id="" if request.caller is None else request.caller.id,
        request_id=request.id,
    )


def _address(request: S3Request) -> str:
    try:
        return request.client.address
    except S3Error:
        return request.http.stream.address


def refuse_head(error: Exception) -> Response:
    """Return the response to a malformed HTTP request."""
    code = "RequestHeaderSectionTooLarge" if isinstance(error, HeadTooLarge) else "BadRequest"
    told = fields(Code=code, Message=f"malformed request: {error}")
    return Response(400, {"Content-Type": "application/xml", "Server": "LightningStor"}, document("Error", told))


def _preflight(request: S3Request) -> Response:
    origin, method = request.headers.get("origin"), request.headers.get("access-control-request-method")
    if not origin or not method:
        raise S3Error("BadRequest", "OPTIONS needs Origin and Access-Control-Request-Method")
    cors, asked = request.bucket.settings.get("cors"), request.headers.get("access-control-request-headers", "")
    if cors is None or not (headers := cors_headers(cors, origin, method, asked)):
        raise S3Error("AccessForbidden", "no CORS rule of this bucket allows this request")
    return request.reply(headers=headers)


def _as_s3_error(request: S3Request, failure: Exception) -> S3Error:
    if isinstance(failure, S3Error):
        return failure
    if isinstance(failure, LevelError):
        return S3Error("ServiceUnavailable", str(failure))
    if isinstance(failure, OutcomeUnknown):
        return S3Error("InternalError", "the request may or may not have been executed; retry it")
    if isinstance(failure, ClientError):
        return S3Error("ServiceUnavailable", "the metadata store does not answer")
    log.error("request failed with an internal error", action=request.action, request_id=request.id, exc_info=True)
    return S3Error("InternalError", "internal error; see the server's log for this request ID")
