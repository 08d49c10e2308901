"""The election server's ASGI application: read-only routes, error handling, request IDs and metrics.

Routes that change state are in `http_actions`. The OpenAPI document is at ``/schema/openapi.json``; no page loads
external resources.
"""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any

from litestar import Controller, Response, get
from litestar.enums import ScopeType
from litestar.openapi.datastructures import ResponseSpec
from litestar.params import QueryParameter
from litestar.types import ASGIApp, Guard, Message, Scope

from plasmacloud.base.address import is_loopback
from plasmacloud.base.logging import get_logger
from plasmacloud.common.audit.requests import AuditedRequests
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.authentication import Authenticator
from plasmacloud.common.http_api.guard import OPEN, IdentityGuard, needs
from plasmacloud.common.http_api.idempotency import IdempotencyCache
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.election.server.config import ServerConfig
from plasmacloud.election.server.http_actions import Actions, ProbeRoutes
from plasmacloud.election.server.http_metrics import CONTENT_TYPE, Metrics
from plasmacloud.election.server.http_models import NodeAnswer, QuorumAnswer, ReadyAnswer, StatusAnswer
from plasmacloud.election.server.http_responses import (
    leader_ready,
    node_answers,
    quorum_answer,
    read_ready,
    status_answer,
    write_ready,
)
from plasmacloud.election.server.quorum import Health
from plasmacloud.election.server.service import ElectionService
from plasmacloud.identity.metrics import render_staleness
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.verifier import Verifier

MAX_BODY_BYTES = 128 * 1024
_READ = needs("election.read")
_NOT_READY = {503: ResponseSpec(ReadyAnswer, generate_examples=False, description="Not ready; the body says why.")}
_NOT_READY_TEXT = {
    503: ResponseSpec(
        str, generate_examples=False, description="Not ready; the body says why.", media_type="text/plain"
    )
}

log = get_logger("election")
_PROCESS: dict[str, Any] = {"media_type": "text/plain", "sync_to_thread": False, "tags": ["process"]}


class StatusRoutes(Controller):
    """Routes that report the leader, the quorum health and the participants."""

    path = "/v1/ha"
    tags = ["status"]  # noqa: RUF012 - Litestar convention

    @get("/status", summary="Get this node's status", sync_to_thread=False, opt=OPEN)
    def status(self, service: ElectionService) -> StatusAnswer:
        """Return the node's role, the leader, the epoch and the quorum health."""
        return status_answer(service)

    @get("/quorum", summary="Get the quorum health of the database", sync_to_thread=False, opt=_READ)
    def quorum(self, service: ElectionService) -> QuorumAnswer:
        """Return the quorum health with its reasons, the replicas and the recent transitions."""
        return quorum_answer(service)

    @get("/nodes", summary="List the election's participants", sync_to_thread=False, opt=_READ)
    def nodes(self, service: ElectionService) -> list[NodeAnswer]:
        """Return the participants recorded in the database, as of the last probe."""
        return node_answers(service)


class HealthRoutes(Controller):
    """Health checks for load balancers, which return 200, or 503 with the reasons."""

    path = "/v1/health"
    tags = ["health"]  # noqa: RUF012
    opt = OPEN

    @get("/leader", responses=_NOT_READY, summary="Check that this node is the leader", sync_to_thread=False)
    def leader(self, service: ElectionService) -> Response[ReadyAnswer]:
        """Return 200 only on the leader."""
        return _ready(leader_ready(service))

    @get("/read-ready", responses=_NOT_READY, summary="Check that the database is readable", sync_to_thread=False)
    def read_ready(self, service: ElectionService) -> Response[ReadyAnswer]:
        """Return 200 on every node that can read the database."""
        return _ready(read_ready(service))

    @get(
        "/write-ready",
        responses=_NOT_READY,
        summary="Check that this node would accept a guarded write",
        sync_to_thread=False,
    )
    def write_ready(self, service: ElectionService) -> Response[ReadyAnswer]:
        """Return 200 on the leader while the database accepts writes."""
        return _ready(write_ready(service))


def _ready(answer: ReadyAnswer) -> Response[ReadyAnswer]:
    return Response(answer, status_code=200 if answer.ready else 503)


Verbose = Annotated[str | None, QueryParameter(name="verbose", description="List the checks.")]


@get("/livez", summary="Liveness check", opt=OPEN, **_PROCESS)
def livez() -> str:
    """Return 200 as long as the process serves requests."""
    return "ok\n"


@get("/readyz", responses=_NOT_READY_TEXT, summary="Readiness check", opt=OPEN, **_PROCESS)
def readyz(service: ElectionService, verbose: Verbose = None) -> Response[str]:
    """Return 200 if this node participates in the election and its quorum is not lost."""
    verdict = service.watch.judge.verdict
    checks = [
        ("election", service.leadership.role.value != "stopped", service.leadership.role.value),
        ("quorum", verdict.health is not Health.LOST, "; ".join(verdict.reasons) or verdict.health.value),
    ]
    good = all(well for _, well, _ in checks)
    lines = [f"[{'+' if well else '-'}]{name}: {why}" for name, well, why in checks]
    if verbose is None and good:
        lines = []
    text = "\n".join([*lines, "ok" if good else "not ready", ""])
    return Response(text, status_code=200 if good else 503, media_type="text/plain")


@get("/metrics", summary="Prometheus metrics", opt=_READ, **_PROCESS)
def metrics(service: ElectionService, staleness: Callable[[], bytes]) -> Response[bytes]:
    """Return the metrics in the Prometheus text format 0.0.4."""
    return Response(service.metrics_text() + staleness(), media_type=CONTENT_TYPE)


def make_app(service: ElectionService, verifier: Verifier | None = None, audit: Audit | None = None) -> "Observed":
    """Build the ASGI application. ``verifier`` enables IAM authentication, and ``audit`` records the requests."""
    config = service.config
    app = make_application(
        title="PlasmaCloud election",
        description="Leader status, database quorum health and operator actions.",
        routes=[StatusRoutes, HealthRoutes, Actions, ProbeRoutes, livez, readyz, metrics],
        values={
            "service": service,
            "authenticator": Authenticator(
                token=config.token_source.current if config.token_source else config.token,
                certificates=config.client_ca is not None and not config.identified,
            ),
            "replies": IdempotencyCache(),
            "staleness": (lambda: b"") if verifier is None else partial(render_staleness, verifier),
        },
        max_body_bytes=MAX_BODY_BYTES,
        guards=[] if verifier is None else [_guard(verifier, config)],
    )
    return Observed(app, service.metrics, audit)


def _guard(verifier: Verifier, config: ServerConfig) -> Guard:
    """Return an IAM guard that checks global permissions, since elections belong to no project."""
    return IdentityGuard(verifier, lambda *_: EVERYWHERE, only_here=is_loopback(config.listen.host)).admit


class Observed(IdentifiedRequests):
    """ASGI middleware that records metrics for every completed request."""

    def __init__(self, app: ASGIApp, metrics: Metrics, audit: Audit | None = None) -> None:
        super().__init__(app if audit is None else AuditedRequests(app, audit), self._count)
        self._framework = app
        self._metrics = metrics

    async def warm_up(self) -> None:
        """Send one empty probe write through the framework. It is rejected and not counted.

        The framework spends tens of milliseconds initializing on the first request of each kind, which would otherwise
        delay the first client of a new leader.
        """
        body = b"{}"
        headers = ((b"host", b"-"), (b"content-type", b"application/json"), (b"content-length", b"2"))
        scope: Any = {
            "type": ScopeType.HTTP,
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "1.1",
            "method": "PUT",
            "scheme": "http",
            "path": "/v1/probe/-",
            "raw_path": b"/v1/probe/-",
            "query_string": b"",
            "root_path": "",
            "headers": list(headers),
            "client": None,
            "server": None,
            "extensions": {},
            "state": {"request_id": "warm-up"},
        }

        async def receive() -> Any:
            return {"type": "http.request", "body": body, "more_body": False}

        async def send(_message: Message) -> None:
            return None

        await self._framework(scope, receive, send)

    def _count(self, asked: str, scope: Scope, status: int, took_s: float) -> None:
        path = str(scope.get("path_template") or "other")
        method = asked if path != "other" else "other"
        self._metrics.requests.labels(method, path, str(status)).inc()
        self._metrics.request_s.labels(method, path).observe(took_s)
        request_id = scope["state"]["request_id"]
        log.debug("request", method=method, path=scope["path"], status=status, request_id=request_id)
