"""The API as one ASGI application. The OpenAPI document is at ``/schema/openapi.json``."""

from collections.abc import Mapping, Sequence

from litestar import Response, get
from litestar.types import ControllerRouterHandler, Scope

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.common.audit.requests import AuditedRequests
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application, name_of_handler
from plasmacloud.common.http_api.guard import OPEN, log_request
from plasmacloud.common.http_api.problems import answer_store_problem
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.common.http_api.route_loading import load_routes
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.routes import NETWORK_ROUTES, answer_network_refusal
from plasmacloud.identity.verifier import Verifier
from plasmacloud.vmc.api.auth import Callers
from plasmacloud.vmc.api.change_history import RecordedChanges
from plasmacloud.vmc.api.metrics import Metrics
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.api.problems import answer_refusal
from plasmacloud.vmc.api.route_table import VM_ROUTES
from plasmacloud.vmc.api.vm_actions import VmActions
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model import records

MAX_BODY_BYTES = 256 * 1024

log = get_logger("api")


@get(
    "/livez",
    summary="Liveness probe",
    media_type="text/plain",
    sync_to_thread=False,
    opt=OPEN,
    tags=["process"],
)
def livez() -> str:
    """Return 200 as long as the process answers requests."""
    return "ok\n"


@get("/readyz", summary="Readiness probe", media_type="text/plain", opt=OPEN, tags=["process"])
async def readyz(client: Client) -> Response[str]:
    """Return 200 if the store is reachable, or else 503 with the reason."""
    try:
        await client.get(records.PREFIX, count_only=True)
    except ClientError as error:
        return Response(f"{error}\n", status_code=503, media_type="text/plain")
    return Response("ok\n", media_type="text/plain")


def make_app(
    client: Client,
    waits: Waits,
    access: Access,
    verifier: Verifier | None = None,
    audit: Audit | None = None,
    pool_tls: TlsFiles | None = None,
    *,
    routes: Sequence[ControllerRouterHandler] = (),
    values: Mapping[str, object] | None = None,
) -> IdentifiedRequests:
    """Build the API application. With ``verifier``, callers must authenticate; with ``audit``, calls are recorded.

    ``routes`` and ``values`` add the routes that span services; see `plasmacloud.operations.api.app`.
    """
    metrics = Metrics(verifier)
    # Litestar refuses a controller that shares a path with a handler which was registered before it.
    own = sorted(load_routes(VM_ROUTES), key=lambda route: not isinstance(route, type))
    app = make_application(
        title="PlasmaVMC",
        description="Virtual machines, hosts, networks and storage pools.",
        routes=[*own, *NETWORK_ROUTES, *routes],
        values={
            "client": client,
            "waits": waits,
            "metrics": metrics,
            "orders": VmActions(client, waits),
            "pools": PoolAccess(pool_tls),
            **(values or {}),
        },
        max_body_bytes=MAX_BODY_BYTES,
        guards=[Callers(access, verifier, pool_tls).admit],
        refusals={
            PlasmaError: answer_refusal,
            NetworkError: answer_network_refusal,
            ClientError: answer_store_problem,
        },
        operation_id=name_of_handler,
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        metrics.count(method, scope, status)
        log_request(log, method, scope, status, took_s)

    recorded = RecordedChanges(app, client)
    return IdentifiedRequests(recorded if audit is None else AuditedRequests(recorded, audit), answered)
