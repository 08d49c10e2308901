"""The API as one ASGI application. The OpenAPI document is at ``/schema/openapi.json``."""

from typing import Any

from litestar import Request, Response, get
from litestar.handlers import BaseRouteHandler
from litestar.types import Scope

from plasmacloud.base.address import is_loopback
from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import UNAUTHENTICATED, Problem
from plasmacloud.client import Client, ClientError
from plasmacloud.common.audit.requests import AuditedRequests
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application, name_of_handler
from plasmacloud.common.http_api.cross_origin import Connection
from plasmacloud.common.http_api.guard import (
    OPEN,
    OPEN_UNLESS_CLOSED,
    IdentityGuard,
    caller_of,
    lists,
    log_request,
)
from plasmacloud.common.http_api.problems import answer_store_problem
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.iam.api.audit_routes import AuditRoutes
from plasmacloud.iam.api.discovery_routes import list_servers
from plasmacloud.iam.api.problems import answer_refusal
from plasmacloud.iam.api.project_routes import (
    BindingRoutes,
    PolicyRoutes,
    ProjectRoutes,
    explain_decision,
    list_changes,
)
from plasmacloud.iam.api.provider_routes import ProviderRoutes
from plasmacloud.iam.api.read_your_writes import ReadYourWrites
from plasmacloud.iam.api.second_factor_routes import SecondFactorRoutes, reset_second_factor
from plasmacloud.iam.api.token_routes import (
    list_api_tokens,
    list_keys,
    log_out,
    log_out_everywhere,
    make_api_token,
    make_tokens,
    replace_keys,
    revoke_api_token,
    who_am_i,
)
from plasmacloud.iam.api.user_routes import GroupRoutes, UserRoutes
from plasmacloud.iam.openid.logins import ProviderLogins
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.plans import IamError
from plasmacloud.iam.sessions import Sessions
from plasmacloud.identity import records
from plasmacloud.identity.metrics import render_staleness
from plasmacloud.identity.records import BadName, user_name
from plasmacloud.identity.verifier import Caller, Verifier

MAX_BODY_BYTES = 64 * 1024

log = get_logger("iam")


@get("/livez", summary="Liveness of the process", media_type="text/plain", sync_to_thread=False, opt=OPEN)
def livez() -> str:
    """Return 200 as long as the server answers requests."""
    return "ok\n"


@get("/readyz", summary="Readiness: the store answers", media_type="text/plain", opt=OPEN)
async def readyz(client: Client) -> Response[str]:
    """Return 200 if the store answers, or 503 with the reason."""
    try:
        await client.get(records.REALM, count_only=True)
    except ClientError as error:
        return Response(f"{error}\n", status_code=503, media_type="text/plain")
    return Response("ok\n", media_type="text/plain")


@get(
    "/metrics",
    summary="Prometheus metrics",
    media_type="text/plain",
    sync_to_thread=False,
    opt=lists("metrics.read") | OPEN_UNLESS_CLOSED,
)
def get_metrics(verifier: Verifier) -> Response[bytes]:
    """Return how long the store and the identity service have been unavailable."""
    return Response(render_staleness(verifier), media_type="text/plain; version=0.0.4; charset=utf-8")


def make_app(
    client: Client,
    verifier: Verifier,
    passwords: Passwords,
    access: Access,
    audit: Audit,
) -> IdentifiedRequests:
    """Build the ASGI application of an identity server."""
    guard = IdentityGuard(verifier, only_here=is_loopback(access.listen.host), tls=access.tls)

    def provide_caller(request: Request[Any, Any, Any]) -> Caller:
        caller = caller_of(request.scope)
        assert caller is not None, "only authenticated routes ask for the caller"
        return caller

    sessions = Sessions(client, passwords)

    async def require_active_session(connection: Connection, _handler: BaseRouteHandler) -> None:
        """Ask the store before a change, because the mirror may not have seen the end of the session yet."""
        caller, changes = caller_of(connection.scope), connection.scope.get("method") not in ("GET", "HEAD")
        if changes and caller is not None and caller.session and not await sessions.is_active(caller.session):
            raise Problem(UNAUTHENTICATED, "the session has ended", hint="plasma login NAME")

    app = make_application(
        title="PlasmaCloud IAM",
        description="Users, roles and tokens.",
        routes=[
            make_tokens,
            log_out,
            log_out_everywhere,
            list_keys,
            who_am_i,
            replace_keys,
            list_api_tokens,
            make_api_token,
            revoke_api_token,
            UserRoutes,
            SecondFactorRoutes,
            reset_second_factor,
            GroupRoutes,
            ProjectRoutes,
            BindingRoutes,
            PolicyRoutes,
            ProviderRoutes,
            explain_decision,
            list_changes,
            list_servers,
            AuditRoutes,
            livez,
            readyz,
            get_metrics,
        ],
        values={
            "client": client,
            "verifier": verifier,
            "passwords": passwords,
            "access": access,
            "sessions": sessions,
            "logins": ProviderLogins(client, sessions),
        },
        max_body_bytes=MAX_BODY_BYTES,
        providers={"caller": provide_caller},
        guards=[_normalise_user_names, guard.admit, require_active_session],
        refusals={IamError: answer_refusal, BadName: answer_refusal, ClientError: answer_store_problem},
        operation_id=name_of_handler,
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        log_request(log, method, scope, status, took_s)

    return IdentifiedRequests(AuditedRequests(ReadYourWrites(app, client, verifier), audit), answered)


async def _normalise_user_names(connection: Connection, _handler: BaseRouteHandler) -> None:
    """Apply `user_name` to the path, so that a name works as it is copied from the provider."""
    if connection.scope["path"].startswith(("/v1/users/", "/v1/bindings/")):
        connection.scope["path_params"] = {key: user_name(text) for key, text in connection.path_params.items()}
