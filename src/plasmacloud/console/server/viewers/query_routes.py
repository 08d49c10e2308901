"""The query box and the firing alerts of the Metrics page. As in FlareDB, a tenant is the project of its name."""

import asyncio
import time
from typing import Annotated, Final

import msgspec
from litestar import get
from litestar.params import QueryParameter

from plasmacloud.base.problems import NOT_FOUND, Problem
from plasmacloud.common.http_api.guard import actor_of, lists
from plasmacloud.console.server.responses import AnyRequest
from plasmacloud.console.server.viewers.charts import RANGES, Chart, Charts, Line, Range
from plasmacloud.console.server.viewers.flaredb_client import FlareDb, times_of

_READ: Final = "metrics.read"
_MAX_LINES: Final = 20
_MAX_ALERTS: Final = 200


class FiringAlert(msgspec.Struct, frozen=True, rename={"since": "activeAt"}):
    """An alert in the format of Prometheus' API."""

    labels: dict[str, str]
    state: str
    since: str = ""
    annotations: dict[str, str] = {}
    tenant: str = ""


class FiringAlerts(msgspec.Struct, frozen=True):
    """The first alerts, critical ones first, and the number of all that fire."""

    alerts: list[FiringAlert]
    count: int


@get("/series/tenants", opt=lists(_READ), sync_to_thread=False)
def list_tenants(request: AnyRequest, flaredb: FlareDb) -> list[str]:
    """Return the tenants that the user may read."""
    return _readable(request, flaredb)


@get("/series/query", opt=lists(_READ))
async def run_query(
    request: AnyRequest,
    flaredb: FlareDb,
    tenant: str,
    promql: Annotated[str, QueryParameter(max_length=4000)],
    period: Range = "1h",
) -> Charts:
    """Evaluate a PromQL query over a period, and return one chart."""
    times = times_of(time.time(), RANGES[period])
    found = await flaredb.query_range(tenant, promql, times, _admit(request, flaredb, tenant))
    shown = [(series_name(each.metric), each.by_time()) for each in found[:_MAX_LINES]]
    lines = [Line(name, [values.get(at_s) for at_s in times]) for name, values in shown]
    note = f"{len(found)} series" + (f"; the first {_MAX_LINES} are shown" if len(found) > _MAX_LINES else "")
    charts = [Chart(title=promql, unit="", times=list(times), lines=lines)] if lines else []
    return Charts(from_s=times[0], to_s=times[-1], charts=charts, has_history=True, note=note)


@get("/series/alerts", opt=lists(_READ))
async def list_alerts(request: AnyRequest, flaredb: FlareDb) -> FiringAlerts:
    """Return the firing alerts of all tenants that the user may read."""

    async def of(tenant: str) -> list[FiringAlert]:
        data = await flaredb.ask(tenant, "/api/v1/alerts", {}, _admit(request, flaredb, tenant))
        return msgspec.convert([each | {"tenant": tenant} for each in data["alerts"]], list[FiringAlert])

    found = await asyncio.gather(*map(of, _readable(request, flaredb)))
    firing = [each for alerts in found for each in alerts if each.state == "firing"]
    firing.sort(key=lambda each: (each.labels.get("severity") != "critical", each.labels.get("alertname", "")))
    return FiringAlerts(firing[:_MAX_ALERTS], len(firing))


QUERY_ROUTES: Final = (list_tenants, run_query, list_alerts)


def series_name(labels: dict[str, str]) -> str:
    """Format a series as PromQL does: ``name{label="value"}``."""
    pairs = ", ".join(
        f"{key}={msgspec.json.encode(labels[key]).decode()}" for key in sorted(labels.keys() - {"__name__"})
    )
    name = labels.get("__name__", "")
    return f"{name}{{{pairs}}}" if pairs or not name else name


def _readable(request: AnyRequest, flaredb: FlareDb) -> list[str]:
    return [tenant for tenant in flaredb.tenants if actor_of(request.scope).may_in(_READ, tenant)]


def _admit(request: AnyRequest, flaredb: FlareDb, tenant: str) -> str:
    """Check the user's right to a tenant, and return their Authorization header."""
    actor_of(request.scope).require_in(_READ, tenant)
    if tenant not in flaredb.tenants:
        raise Problem(NOT_FOUND, f"there is no tenant {tenant!r}")
    return request.headers.get("authorization", "")
