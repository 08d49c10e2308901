"""The HTTP route table and request dispatch."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web

from plasmacloud import __version__
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import CONTENT_TYPE
from plasmacloud.base.shared_budget import SharedBudget
from plasmacloud.client import ClientError
from plasmacloud.common.http_api.access import Access
from plasmacloud.flaredb.api import influx, queries, sites, tabular, writes
from plasmacloud.flaredb.api.auth import admit, admit_scraper
from plasmacloud.flaredb.api.request import MetricsBackend, MetricsRequest
from plasmacloud.flaredb.errors import MetricsError
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.flaredb.node.querier import QUERY_S
from plasmacloud.flaredb.restored_placement import lacks_region
from plasmacloud.identity.verifier import Verifier

Handler = Callable[[MetricsRequest], Awaitable[web.StreamResponse]]
_READ, _WRITE = "metrics.read", "metrics.write"
_REQUEST_BYTES: Final = 1 << 20
"""What a request costs apart from its body. It also covers a response of this size."""
_LABEL: Final = re.compile("(?<=^/api/v1/label/)[^/]+")

log = get_logger("flaredb")


def _always(data: object) -> Handler:
    async def answer(request: MetricsRequest) -> web.Response:
        return request.success(data)

    return answer


_ROUTES: Final[dict[str, tuple[str, Handler]]] = {
    "/api/v1/write": (_WRITE, writes.remote_write),
    "/write": (_WRITE, writes.write_lines),
    "/api/v2/write": (_WRITE, writes.write_lines),
    "/query": (_WRITE, influx.query),
    "/v1/metrics": (_WRITE, writes.write_otlp),
    "/api/v1/otlp/v1/metrics": (_WRITE, writes.write_otlp),
    "/api/v1/admin/tsdb/delete_series": ("metrics.delete", writes.delete_series),
    "/api/v1/query": (_READ, queries.query),
    "/api/v1/query_range": (_READ, queries.query_range),
    "/api/v1/series": (_READ, queries.series),
    "/api/v1/labels": (_READ, queries.label_names),
    "/api/v1/label/NAME/values": (_READ, queries.label_values),
    "/api/v1/read": (_READ, queries.remote_read),
    "/api/v1/format_query": (_READ, queries.format_query),
    "/api/v1/rules": (_READ, queries.rules),
    "/api/v1/alerts": (_READ, queries.rules),
    "/api/v1/metadata": (_READ, _always({})),
    "/api/v1/query_exemplars": (_READ, _always([])),
    # Grafana chooses its requests by this version, so report the supported Prometheus API version.
    "/api/v1/status/buildinfo": (_READ, _always({"version": "3.0.0", "application": f"FlareDB {__version__}"})),
    "/api/v1/sql": ("metrics.sql", tabular.sql),
    "/api/v1/count": (_READ, queries.count),
    "/api/v1/export": (_READ, tabular.export),
    "/api/v1/site": (_READ, sites.site),
    "/api/v1/site/samples": (_READ, sites.samples),
}
_LOOK_UPS: Final = (queries.label_names, queries.label_values)
"""The handlers that take about as long as a read from ChainFire, and that may be repeated."""


class MetricsGateway:
    """The HTTP front end of a store. ``verifier`` enables IAM authentication."""

    def __init__(
        self, backend: MetricsBackend, access: Access, verifier: Verifier | None, metrics: Callable[[], bytes]
    ) -> None:
        self._backend = backend
        self._access = access
        self._verifier = verifier
        self._metrics = metrics
        self._memory = SharedBudget(640 * _REQUEST_BYTES)

    async def handle(self, http: web.BaseRequest) -> web.StreamResponse:
        """Serve one request. Errors are returned in the Prometheus JSON envelope."""
        request = MetricsRequest(http, self._backend, self._memory)
        try:
            response = await self._answer(request)
            if (size := response.content_length or 0) > _REQUEST_BYTES and request.held_bytes:
                request.hold(size)
                await _send(http, response)
            return response
        except MetricsError as error:
            return _refusal(error.status, error.kind, str(error))
        except ClientError as error:
            return _refusal(503, "unavailable", f"ChainFire: {error}")
        except Exception:
            log.error("request failed with an internal error", path=http.path, exc_info=True)
            return _refusal(500, "internal", "internal error; see the store's log for the cause")
        finally:
            self._memory.give_back(request.tenant, request.held_bytes)

    async def _answer(self, request: MetricsRequest) -> web.StreamResponse:
        http = request.http
        route = _ROUTES.get(http.path) or _ROUTES.get(_LABEL.sub("NAME", http.path))
        if route is None:
            return self._about_itself(http, request.tenant)
        action, answer = route
        reads = action in (_READ, "metrics.sql")
        if http.method not in ("POST", "GET" if reads or answer is influx.query else "PUT"):
            return _refusal(405, "bad_data", "method not allowed; use POST")
        admit(http, self._access, self._verifier, action, request.tenant)
        request.hold(_REQUEST_BYTES)
        await request.add_parameters(http.rel_url.raw_query_string.encode(errors="replace"))
        router = self._backend.router
        tenant = router.links.map.tenants.get(request.tenant)
        is_look_up = answer in _LOOK_UPS and tenant is not None and bool(tenant.epoch)
        needs_refresh = (reads or tenant is None) and not is_look_up
        if needs_refresh and not await router.refresh(request.tenant) and not (tenant and tenant.epoch):
            request.warnings.append("ChainFire is unreachable: results may omit recently created regions")
        if reads and tenant is not None and lacks_region(router.links.map, tenant):
            request.warnings.append("results omit a region that is newer than the restored backup: start all stores")
        if reads:
            await request.read_form()
        return await (self._answer_during_refresh(request, answer) if is_look_up else answer(request))

    async def _answer_during_refresh(self, request: MetricsRequest, answer: Handler) -> web.StreamResponse:
        """Answer from the cached tenant while ChainFire confirms it. If it was out of date, answer again."""
        router, warnings = self._backend.router, [*request.warnings]
        cached, refresh = (
            router.links.map.tenants.get(request.tenant),
            asyncio.create_task(router.refresh(request.tenant)),
        )

        async def was_current() -> bool:
            await refresh
            return router.links.map.tenants.get(request.tenant) == cached

        try:
            response = await answer(request)
        except MetricsError:
            if await was_current():
                raise
        else:
            if await was_current():
                return response
        finally:
            refresh.cancel()
        request.warnings = warnings
        return await answer(request)

    def _about_itself(self, http: web.BaseRequest, name: str) -> web.Response:
        links = self._backend.router.links
        match http.path:
            case "/metrics":
                admit_scraper(http, self._access, self._verifier)
                return web.Response(body=self._metrics(), headers={"Content-Type": CONTENT_TYPE})
            case "/ping":
                return influx.ping(http)
            case "/livez" | "/-/healthy":
                return web.Response(text="ok\n")
            case "/health":
                tenant = links.map.tenants.get(name)
                return influx.health(
                    ready=bool(tenant and tenant.regions and all(map(links.map.leader, tenant.regions)))
                )
            case "/readyz" | "/-/ready":
                ready = judge_metrics(links.map).serving and links.own in links.map.stores
                return web.Response(
                    status=200 if ready else 503, text="ok\n" if ready else "not ready; see plasma flaredb status\n"
                )
        return _refusal(404, "not_found", "unknown path; FlareDB serves the Prometheus API under /api/v1")


async def _send(http: web.BaseRequest, response: web.StreamResponse) -> None:
    try:
        await response.prepare(http)
        await asyncio.wait_for(response.write_eof(), 5 * QUERY_S)
    except OSError:  # This includes the timeout.
        if http.transport is not None:
            http.transport.abort()


def _refusal(status: int, kind: str, why: str) -> web.Response:
    """Return an error. Clients of InfluxDB 2 read ``code`` and ``message``, and all others ``error``."""
    return web.json_response(
        {"status": "error", "errorType": kind, "error": why, "code": kind, "message": why}, status=status
    )
