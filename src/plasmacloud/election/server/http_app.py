"""The HTTP API as one ASGI application: what can be read, in one place, and how errors, IDs and metrics are put around.

What changes something is in `http_actions`. The OpenAPI document is at ``/schema/openapi.json``; no page of it loads
anything from elsewhere.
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
from plasmacloud.common.authorization.guard import OPEN, IdentityGuard, needs
from plasmacloud.common.authorization.metrics import render_staleness
from plasmacloud.common.authorization.records import EVERYWHERE
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.authentication import Authenticator
from plasmacloud.common.http_api.idempotency import Replies
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.election.server.config import ServerConfig
from plasmacloud.election.server.http_actions import Actions, ProbeRoutes
from plasmacloud.election.server.http_answers import (
    leader_ready,
    node_answers,
    quorum_answer,
    read_ready,
    status_answer,
    write_ready,
)
from plasmacloud.election.server.http_metrics import CONTENT_TYPE, Metrics
from plasmacloud.election.server.http_models import NodeAnswer, QuorumAnswer, ReadyAnswer, StatusAnswer
from plasmacloud.election.server.quorum import Health
from plasmacloud.election.server.service import ElectionService

MAX_BODY_BYTES = 128 * 1024
_READ = needs("election.read")
_NOT_READY = {503: ResponseSpec(ReadyAnswer, generate_examples=False, description="It is not; the body says why.")}
_NOT_READY_TEXT = {
    503: ResponseSpec(
        str, generate_examples=False, description="It cannot; the body says why.", media_type="text/plain"
    )
}

log = get_logger("election")


class StatusRoutes(Controller):
    """Who leads, how the database is, who else takes part."""

    path = "/v1/ha"
    tags = ["status"]  # noqa: RUF012 - the framework's way

    @get("/status", summary="What this node knows", sync_to_thread=False, opt=OPEN)
    def status(self, service: ElectionService) -> StatusAnswer:
        """Role, leader, epoch, health."""
        return status_answer(service)

    @get("/quorum", summary="Whether the database can be trusted with a write", sync_to_thread=False, opt=_READ)
    def quorum(self, service: ElectionService) -> QuorumAnswer:
        """Health with its reasons, replicas, and the last changes."""
        return quorum_answer(service)

    @get("/nodes", summary="Everybody who takes part", sync_to_thread=False, opt=_READ)
    def nodes(self, service: ElectionService) -> list[NodeAnswer]:
        """From the database, as of the last probe."""
        return node_answers(service)


class HealthRoutes(Controller):
    """For load balancers: 200 or 503, and why."""

    path = "/v1/health"
    tags = ["health"]  # noqa: RUF012
    opt = OPEN

    @get("/leader", responses=_NOT_READY, summary="Whether this node leads", sync_to_thread=False)
    def leader(self, service: ElectionService) -> Response[ReadyAnswer]:
        """200 on the leader only."""
        return _ready(leader_ready(service))

    @get("/read-ready", responses=_NOT_READY, summary="Whether the database answers", sync_to_thread=False)
    def read_ready(self, service: ElectionService) -> Response[ReadyAnswer]:
        """200 on every node whose database can be read."""
        return _ready(read_ready(service))

    @get(
        "/write-ready",
        responses=_NOT_READY,
        summary="Whether a guarded write would be accepted here",
        sync_to_thread=False,
    )
    def write_ready(self, service: ElectionService) -> Response[ReadyAnswer]:
        """200 on the leader, while the database takes writes."""
        return _ready(write_ready(service))


def _ready(answer: ReadyAnswer) -> Response[ReadyAnswer]:
    return Response(answer, status_code=200 if answer.ready else 503)


Verbose = Annotated[str | None, QueryParameter(name="verbose", description="List the checks.")]


@get(
    "/livez",
    summary="Whether the process works",
    media_type="text/plain",
    sync_to_thread=False,
    opt=OPEN,
    tags=["process"],
)
def livez() -> str:
    """200 as long as requests are answered."""
    return "ok\n"


@get(
    "/readyz",
    responses=_NOT_READY_TEXT,
    summary="Whether it can do its work",
    media_type="text/plain",
    sync_to_thread=False,
    opt=OPEN,
    tags=["process"],
)
def readyz(service: ElectionService, verbose: Verbose = None) -> Response[str]:
    """200 when this node takes part in the election and its database answers."""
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


@get("/metrics", summary="For Prometheus", media_type="text/plain", sync_to_thread=False, opt=_READ, tags=["process"])
def metrics(service: ElectionService, staleness: Callable[[], bytes]) -> Response[bytes]:
    """In the text format 0.0.4."""
    return Response(service.metrics_text() + staleness(), media_type=CONTENT_TYPE)


def make_app(service: ElectionService, verifier: Verifier | None = None, audit: Audit | None = None) -> "Observed":
    """The application of one server. ``verifier``: callers need identities; ``audit``: what they do is recorded."""
    config = service.config
    app = make_application(
        title="PlasmaCloud election",
        description="Who leads, whether the database can be trusted with a write, and what an operator can do.",
        routes=[StatusRoutes, HealthRoutes, Actions, ProbeRoutes, livez, readyz, metrics],
        values={
            "service": service,
            "authenticator": Authenticator(
                token=config.token, certificates=config.client_ca is not None and not config.identified
            ),
            "replies": Replies(),
            "staleness": (lambda: b"") if verifier is None else partial(render_staleness, verifier),
        },
        max_body_bytes=MAX_BODY_BYTES,
        guards=[] if verifier is None else [_guard(verifier, config)],
    )
    return Observed(app, service.metrics, audit)


def _guard(verifier: Verifier, config: ServerConfig) -> Guard:
    """Elections belong to no project."""
    return IdentityGuard(verifier, lambda *_: EVERYWHERE, only_here=is_loopback(config.listen.host)).admit


class Observed(IdentifiedRequests):
    """Every request is counted when it is answered."""

    def __init__(self, app: ASGIApp, metrics: Metrics, audit: Audit | None = None) -> None:
        super().__init__(app if audit is None else AuditedRequests(app, audit), self._count)
        self._framework = app
        self._metrics = metrics

    async def warm_up(self) -> None:
        """Go a write's way through the framework once, without a value: it is refused, and counted nowhere.

        Whatever the framework builds with the first request of a kind takes it tens of milliseconds, which would
        otherwise pass when the first client comes to a new leader.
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
