"""Who may use the administrative routes.

These operations require ``cluster.admin``, which no policy can permit, and a change also requires a credential that can
already grant itself every permission. Operations that create keys or admit machines have no route, because their effect
outlives a revocation.

Handlers also check the service's own action, so that a policy that forbids it applies here too.
"""

from typing import Annotated, Any, Final

from litestar.handlers import BaseRouteHandler
from msgspec import Meta

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.common.http_api.cross_origin import Connection
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, caller_of, needs
from plasmacloud.common.http_api.problems import refusals

Seconds = Annotated[float, Meta(gt=0)]


async def _require_iam(connection: Connection, _handler: BaseRouteHandler) -> None:
    """Refuse the callers of a server without IAM, whose shared token was issued for VMs."""
    if caller_of(connection.scope) is None:
        hint = "run the command on a machine of the cluster without --api, or pass --endpoints"
        raise Problem(FORBIDDEN, "this request needs an API server that uses IAM", hint=hint)


READ: Final[dict[str, Any]] = {
    "status_code": 200,
    "guards": [_require_iam],
    "responses": refusals(FORBIDDEN, NOT_FOUND, CONFLICT, STORE),
    "opt": needs("cluster.admin"),
}
CHANGE: Final[dict[str, Any]] = READ | {
    "responses": refusals(FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    "opt": needs("cluster.admin") | GRANTS_ACCESS,
}
