"""What InfluxDB clients call before they write: ping, health and the creation of a database."""

import re
from typing import Final

from aiohttp import web

from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.errors import BadData

VERSION: Final = "1.8.10"
"""The InfluxDB release to report: the last that, like FlareDB, has the write endpoints of both versions 1 and 2."""
HEADERS: Final = {"X-Influxdb-Version": VERSION, "X-Influxdb-Build": "FlareDB"}
_SETUP: Final = re.compile(r"\s*CREATE\s+(DATABASE|RETENTION\s+POLICY)\s+\S", re.IGNORECASE)


def ping(http: web.BaseRequest) -> web.Response:
    """Answer ``/ping``."""
    if re.search("(^|&)verbose=(?!(false|0)(&|$))", http.rel_url.raw_query_string[:1000]):
        return web.json_response({"version": VERSION}, headers=HEADERS)
    return web.Response(status=204, headers=HEADERS)


def health(*, ready: bool) -> web.Response:
    """Answer ``/health``."""
    state = {"status": "pass", "message": "ready for writes"} if ready else {"status": "fail", "message": "not ready"}
    return web.json_response(
        {"name": "influxdb", "version": VERSION, "checks": [], **state}, status=200 if ready else 503, headers=HEADERS
    )


async def query(request: MetricsRequest) -> web.Response:
    """Answer the InfluxQL statements that set up a writer. They change nothing: a database is only a label."""
    await request.read_form()
    tenant, results = request.backend.router.tenant(request.tenant), []
    for number, statement in enumerate(filter(str.strip, request.text("q").split(";"))):
        result: dict[str, object] = {"statement_id": number}
        if statement.upper().split() == ["SHOW", "DATABASES"]:
            result["series"] = [{"name": "databases", "columns": ["name"], "values": [[tenant.name]]}]
        elif not _SETUP.match(statement):
            raise BadData("InfluxQL queries are not supported; use PromQL at /api/v1/query or SQL at /api/v1/sql")
        elif re.search(r"\sDURATION\s", statement, re.IGNORECASE):
            result["messages"] = [
                {"level": "warning", "text": "the duration is ignored; use: plasma flaredb tenant set --retention"}
            ]
        results.append(result)
    return web.json_response({"results": results}, headers=HEADERS)
